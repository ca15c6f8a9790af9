-- The sliding window counter: crates/model/src/algorithm/sliding_window.rs. It needs no meter beside the counts.
-- Parameters: {start of the window, its length}. meters.lua describes the functions of an algorithm.
local function make_sliding_window()
  -- The longest remaining time, up to `maximum`, at which `previous` counts no more than `headroom`.
  local function until_left(previous, headroom, maximum, length)
    if weighted(previous, maximum, length) <= headroom then return maximum end
    local tick = ceil(length / MAX_TICKS)
    local low, high = 0, ceil(maximum / tick)
    while high - low > 1 do
      local middle = low + floor((high - low) / 2)
      if weighted(previous, middle * tick, length) <= headroom then low = middle else high = middle end
    end
    return low * tick
  end

  return {
    rule = function(parameters)
      local starts, length = parameters[1], parameters[2]
      return {starts = starts, length = length, left = min(max(starts + length - now, 0), length)}
    end,
    used = function(record, rule)
      return total(record, record.window_id) + weighted(total(record, record.window_id - 1), rule.left, rule.length)
    end,
    wait = function(record, rule, cost, ceiling)
      local current, left, length = total(record, record.window_id), rule.left, rule.length
      if current + cost <= ceiling then
        return left - until_left(total(record, record.window_id - 1), ceiling - current - cost, left, length)
      end
      -- In the next window this one is the previous one.
      return left + length - until_left(current, max(ceiling - cost, 0), length, length)
    end,
    reset = function(record, rule)
      if total(record, record.window_id) > 0 then return rule.left + rule.length end
      return total(record, record.window_id - 1) > 0 and rule.left or 0
    end,
  }
end

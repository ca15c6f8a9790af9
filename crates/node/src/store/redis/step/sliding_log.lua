-- The sliding window log: crates/core/src/algorithm/sliding_log.rs. Parameters: {start of the window, its length}.
-- Its meter in a record: {SLIDING_LOG, when it was last read, and of each use, the oldest first: its age then, its cost}.
local function make_sliding_log()
  local function add(log, _, cost, at)
    if cost == 0 then return end
    local place = #log + 1
    while place > 1 and log[place - 1].at >= at do place = place - 1 end
    if log[place] and log[place].at == at then
      log[place].cost = log[place].cost + cost
    else
      table.insert(log, place, {at = at, cost = cost})
    end
  end

  -- Adds use beyond the limit. In a full log, the oldest use joins the next: the others fill any limit alone.
  local function report(log, rule, cost, at)
    add(log, rule, cost, at)
    if cost > 0 and #log > LOG_ENTRIES_MAX then
      local oldest = table.remove(log, 1)
      log[1].cost = log[1].cost + oldest.cost
    end
  end

  local function used(r)
    local sum = 0
    for _, use in ipairs(r.meter) do sum = sum + use.cost end
    return sum
  end

  -- Lowers the cost at a place by up to `amount`, and returns what is left of that.
  local function take(log, place, amount)
    local less = min(amount, log[place].cost)
    log[place].cost = log[place].cost - less
    if log[place].cost == 0 then table.remove(log, place) end
    return amount - less
  end

  return {
    charge = add,
    report = report,
    used = used,
    rule = function(parameters)
      return {starts = parameters[1], length = parameters[2]}
    end,
    meter = function(list, rule)
      local log = {}
      if not list then return log end
      -- A clock that was set back ages all use by the size of its step.
      local read_at = now - math.abs(now - list[READ_AT])
      for i = 3, #list, 2 do
        local at = read_at - list[i]
        if at + rule.length > now then log[#log + 1] = {at = at, cost = list[i + 1]} end
      end
      return log
    end,
    list = function(log)
      local list = {SLIDING_LOG, now}
      for i, use in ipairs(log) do list[2 * i + 1], list[2 * i + 2] = now - use.at, use.cost end
      return list
    end,
    wait = function(r, rule, cost, ceiling)
      local over = used(r) + cost - ceiling
      if over <= 0 then return 0 end
      for _, use in ipairs(r.meter) do
        over = over - use.cost
        if over <= 0 then return max(use.at + rule.length - now, 0) end
      end
      return 0
    end,
    reset = function(r, rule)
      local last = r.meter[#r.meter]
      return last and max(last.at + rule.length - now, 0) or 0
    end,
    -- The time of the use is unknown, so the oldest goes first.
    refund = function(log, _, amount)
      while amount > 0 and log[1] do amount = take(log, 1, amount) end
    end,
    -- A hold's own use goes first, and then older ones. Later ones are of other requests.
    refund_hold = function(log, _, amount, made)
      for place = #log, 1, -1 do
        if amount > 0 and log[place].at <= made then amount = take(log, place, amount) end
      end
    end,
    merge = function(log, rule, growth, used_by)
      report(log, rule, growth, used_by)
      while log[1] and log[1].at + rule.length <= now do table.remove(log, 1) end
    end,
  }
end

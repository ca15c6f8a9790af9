-- Token bucket and leaky bucket (GCRA): crates/core/src/algorithm/bucket.rs.
-- Parameters: {start of the window, its length, capacity, unit, drain, tick, whether it shapes}.
-- Its meter in a record: {BUCKET, when it was last read, unit, level in units}, and a debt in tokens if there is one.
local function make_bucket()
  local floor, ceil = math.floor, math.ceil

  local function ticks_between(rule, earlier, later)
    return max(floor(later / rule.tick) - floor(earlier / rule.tick), 0)
  end

  local function drained(units, rule, ticks)
    if ticks >= ceil(units / rule.drain) then return 0 end
    return units - ticks * rule.drain
  end

  -- Drains for some ticks, and moves as much of the debt into the level as fits.
  local function repay(m, rule, ticks)
    local room = max(rule.full - m.units, 0) + ticks * rule.drain
    local repaid = min(floor(room / rule.unit), m.debt)
    m.debt, m.units = m.debt - repaid, max(rule.full - max(room - repaid * rule.unit, 0), 0)
  end

  -- The time until the debt is repaid and the level has fallen to `units`.
  local function time_until(m, rule, units)
    local ticks = ceil((max(m.units - units, 0) + m.debt * rule.unit) / rule.drain)
    if m.debt > 0 then ticks = min(ticks, floor(DRAINS_MAX / rule.tick)) end
    return ticks == 0 and 0 or max(ticks * rule.tick - now % rule.tick, 0)
  end

  -- A ceiling below the capacity keeps the difference free, as a larger cost would.
  local function with_ceiling(rule, cost, ceiling)
    return cost + max(rule.capacity - ceiling, 0)
  end

  local function report(m, rule, cost)
    m.debt = min(m.debt + cost, COUNT_MAX)
    repay(m, rule, 0)
  end

  -- Refunds use from before some instant, but only what can still be in the bucket.
  local function refund(m, rule, amount, used_by)
    local of_debt = min(amount, m.debt)
    local still_there = drained(rule.full, rule, ticks_between(rule, used_by, now))
    m.debt = m.debt - of_debt
    m.units = max(m.units - min(min(amount - of_debt, rule.capacity) * rule.unit, still_there), 0)
  end

  return {
    report = report,
    refund = refund,
    refund_hold = refund,
    rule = function(parameters)
      local starts, length, capacity, unit, drain, tick, shapes = unpack(parameters)
      return {
        starts = starts, length = length, capacity = capacity, unit = unit, drain = drain, tick = tick,
        full = capacity * unit, shapes = shapes == 1,
      }
    end,
    meter = function(list, rule)
      if not list then return {units = 0, unit = rule.unit, debt = 0} end
      local at, m = list[READ_AT], {units = list[LEVEL], unit = rule.unit, debt = list[DEBT] or 0}
      -- The level may be of another quantity, or of a larger burst.
      if list[UNIT] ~= rule.unit then m.units = ceil(m.units * rule.unit / list[UNIT]) end
      m.units = min(m.units, rule.full)
      local ticks = ticks_between(rule, min(at, now), max(at, now))
      if m.debt == 0 then m.units = drained(m.units, rule, ticks) else repay(m, rule, ticks) end
      return m
    end,
    list = function(m)
      return {BUCKET, now, m.unit, m.units, m.debt > 0 and m.debt or nil}
    end,
    used = function(r, rule)
      return ceil(r.meter.units / rule.unit) + r.meter.debt
    end,
    has_room = function(r, rule, cost, ceiling)
      cost = with_ceiling(rule, cost, ceiling)
      return cost <= rule.capacity and cost * rule.unit <= max(rule.full - r.meter.units, 0)
    end,
    wait = function(r, rule, cost, ceiling)
      return time_until(r.meter, rule, rule.full - min(with_ceiling(rule, cost, ceiling), rule.capacity) * rule.unit)
    end,
    reset = function(r, rule)
      return time_until(r.meter, rule, 0)
    end,
    charge = function(m, rule, cost)
      m.units = m.units + cost * rule.unit
    end,
    -- `sent` is the sender's level: {whether the new use is recent, unit, units, debt}.
    merge = function(m, rule, growth, _, sent)
      if not sent then return end
      local is_recent, unit, units, debt = unpack(sent)
      if is_recent == 1 then
        -- A store that has lost the entry takes all of it for new. The sender's level has what is left.
        report(m, rule, min(growth, ceil(units / rule.unit) + debt))
      elseif debt > m.debt or debt == m.debt and units > m.units then
        -- Counts cannot show how much of older use has drained, so the higher level holds.
        m.unit, m.units, m.debt = unit, units, debt
      end
    end,
  }
end

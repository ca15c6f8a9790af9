-- Token bucket and leaky bucket (GCRA): crates/model/src/algorithm/bucket.rs.
-- Parameters: {start of the window, its length, capacity, unit, drain, tick, whether it shapes}.
-- Its meter in a record: {BUCKET, when it was last read, unit, level in units}, and a debt in tokens if there is one.
-- records.lua names these places.
local function make_bucket()
  local function ticks_between(rule, earlier, later)
    return max(floor(later / rule.tick) - floor(earlier / rule.tick), 0)
  end

  local function drained(units, rule, ticks)
    if ticks >= ceil(units / rule.drain) then return 0 end
    return units - ticks * rule.drain
  end

  -- Drains for some ticks, and moves as much of the debt into the level as fits.
  local function repay(meter, rule, ticks)
    local headroom = max(rule.full - meter.units, 0) + ticks * rule.drain
    local repaid = min(floor(headroom / rule.unit), meter.debt)
    meter.debt, meter.units = meter.debt - repaid, max(rule.full - max(headroom - repaid * rule.unit, 0), 0)
  end

  -- The time until the debt is repaid and the level has fallen to `units`.
  local function time_until(meter, rule, units)
    local ticks = ceil((max(meter.units - units, 0) + meter.debt * rule.unit) / rule.drain)
    if meter.debt > 0 then ticks = min(ticks, floor(MAX_DRAINS / rule.tick)) end
    return ticks == 0 and 0 or max(ticks * rule.tick - now % rule.tick, 0)
  end

  -- Models a ceiling below the capacity as a correspondingly larger cost.
  local function with_ceiling(rule, cost, ceiling)
    return cost + max(rule.capacity - ceiling, 0)
  end

  local function report(meter, rule, cost)
    meter.debt = min(meter.debt + cost, MAX_COUNT)
    repay(meter, rule, 0)
  end

  -- Refunds usage from before `used_by`, capped at the amount that cannot have drained yet.
  local function refund_before(meter, rule, amount, used_by)
    local of_debt = min(amount, meter.debt)
    local still_there = drained(rule.full, rule, ticks_between(rule, used_by, now))
    meter.debt = meter.debt - of_debt
    meter.units = max(meter.units - min(min(amount - of_debt, rule.capacity) * rule.unit, still_there), 0)
  end

  return {
    report = report,
    refund = refund_before,
    refund_hold = refund_before,
    rule = function(parameters)
      local starts, length, capacity, unit, drain, tick, shapes = unpack(parameters)
      return {
        starts = starts, length = length, capacity = capacity, unit = unit, drain = drain, tick = tick,
        full = capacity * unit, shapes = shapes == 1,
      }
    end,
    meter = function(list, rule)
      if not list then return {units = 0, unit = rule.unit, debt = 0} end
      local at, meter = list[READ_AT], {units = list[LEVEL], unit = rule.unit, debt = list[DEBT] or 0}
      -- The level may have been stored under a different quota or a larger burst.
      if list[UNIT] ~= rule.unit then meter.units = ceil(meter.units * rule.unit / list[UNIT]) end
      meter.units = min(meter.units, rule.full)
      local ticks = ticks_between(rule, min(at, now), max(at, now))
      if meter.debt == 0 then meter.units = drained(meter.units, rule, ticks) else repay(meter, rule, ticks) end
      return meter
    end,
    list = function(meter)
      return {BUCKET, now, meter.unit, meter.units, meter.debt > 0 and meter.debt or nil}
    end,
    used = function(record, rule)
      return ceil(record.meter.units / rule.unit) + record.meter.debt
    end,
    has_capacity = function(record, rule, cost, ceiling)
      cost = with_ceiling(rule, cost, ceiling)
      return cost <= rule.capacity and cost * rule.unit <= max(rule.full - record.meter.units, 0)
    end,
    wait = function(record, rule, cost, ceiling)
      local needed = min(with_ceiling(rule, cost, ceiling), rule.capacity)
      return time_until(record.meter, rule, rule.full - needed * rule.unit)
    end,
    reset = function(record, rule)
      return time_until(record.meter, rule, 0)
    end,
    charge = function(meter, rule, cost)
      meter.units = meter.units + cost * rule.unit
    end,
    -- `sent` is the sender's level: {whether the new usage is recent, unit, units, debt}.
    merge = function(meter, rule, growth, _, sent)
      if not sent then return end
      local is_recent, unit, units, debt = unpack(sent)
      if is_recent == 1 then
        -- If this store lost the entry, all of its usage looks new, so cap it at the sender's level.
        report(meter, rule, min(growth, ceil(units / rule.unit) + debt))
      elseif debt > meter.debt or debt == meter.debt and units > meter.units then
        -- Counts do not show how much older usage has drained, so the higher level wins.
        meter.unit, meter.units, meter.debt = unit, units, debt
      end
    end,
  }
end

-- Algorithms whose counts do not decide alone: `MeterReading` in crates/model/src/algorithm/mod.rs.
-- Other files reach this one as `Meters`, which a call creates only if it has a rule.
--
-- Each has a file that makes a table of functions. `record.meter` is a record's meter as of now.
--   all           rule(parameters), used(record, rule), wait(record, rule, cost, ceiling), reset(record, rule)
--   if `used` does not decide: has_capacity(record, rule, cost, ceiling)
--   with a meter  meter(list or nil, rule, record) moves a stored meter to now, and list(meter) is what is stored
--                 charge, report, refund, refund_hold, merge: (meter, rule, amount, when it was used)
local makers = {[SLIDING_WINDOW] = make_sliding_window, [SLIDING_LOG] = make_sliding_log, [BUCKET] = make_bucket}
local algorithms = {}

-- The rule of an operation, with its algorithm.
local function rule_of(limit_kind, parameters)
  local algorithm = algorithms[limit_kind] or makers[limit_kind]()
  algorithms[limit_kind] = algorithm
  local rule = algorithm.rule(parameters)
  rule.algorithm = algorithm
  return rule
end

-- The exact time of usage within a window is unknown, so assume the latest.
local function latest_usage(rule)
  return min(rule.starts + rule.length, now)
end

-- Refunds a bucket's reservation if its window's counts expire too soon to carry the refund to other regions. The level
-- outlasts those counts, so the refund goes into the current window instead. Returns whether it did.
local function refund_if_late(record, operation, hold, amount)
  if hold.on_expiry == EXPIRY_ROLLBACK then return false end
  local REPLICATION_MARGIN = 500000
  local rule = operation.rule
  local function window_at(time)
    return max(operation.window_id + floor(max(time - rule.starts, 0) / rule.length), record.window_id)
  end
  if window_at(now + min(REPLICATION_MARGIN, rule.length)) <= hold.window_id + 1 then return false end

  local meter = meter_of(record, rule)
  local before = rule.algorithm.used(record, rule)
  rule.algorithm.refund_hold(meter, rule, amount, hold.made)
  local freed = before - rule.algorithm.used(record, rule)

  local entry = {window_at(now), LOCAL_REGION, NO_EPOCH}
  local _, known = find_entry(record.entries, entry)
  local sum = min((known and known[REFUNDED] or 0) + freed, MAX_COUNT)
  entry[USED], entry[REFUNDED] = sum, sum
  merge_entry(record, entry)
  return true
end

local function charge_meter(record, operation)
  local rule, cost, ceiling = operation.rule, operation.amount, operation.max_used
  local algorithm, needed, is_holdable = rule.algorithm, max(cost, 1), can_hold(record, operation)
  local has_capacity
  if algorithm.has_capacity then
    has_capacity = algorithm.has_capacity(record, rule, needed, ceiling)
  else
    has_capacity = algorithm.used(record, rule) + needed <= ceiling
  end
  if not (is_holdable and has_capacity) then
    return false, max(algorithm.wait(record, rule, needed, ceiling), is_holdable and 0 or hold_wait(record, operation))
  end
  local wait = operation.demand_cap_duration and share_wait(record, operation, algorithm.used(record, rule))
  if wait then return false, wait end
  local delay = rule.shapes and algorithm.reset(record, rule) or 0
  if record.meter then algorithm.charge(record.meter, rule, cost, now) end
  charge(record, operation.window_id, cost)
  record.moved = record.moved or cost > 0
  return true, delay
end

-- Returns the wait for one more unit.
local function report_to_meter(record, operation)
  local rule, algorithm = operation.rule, operation.rule.algorithm
  local countable = MAX_COUNT - max(counts_of(record, operation.window_id), algorithm.used(record, rule))
  local cost = max(min(operation.amount, countable), 0)
  if record.meter then algorithm.report(record.meter, rule, cost, now) end
  charge(record, operation.window_id, cost)
  record.moved = record.moved or cost > 0
  return algorithm.wait(record, rule, 1, operation.max_used)
end

-- Returns how much was refunded.
local function refund_to_meter(record, operation)
  local rule, is_reset = operation.rule, operation.op_kind == RESET
  -- A reset clears the meter, including usage from earlier windows.
  if is_reset and record.meter then record.meter = rule.algorithm.meter(nil, rule, record) end
  local refunded = refund(record, operation.window_id, is_reset and MAX_COUNT or operation.amount)
  if refunded > 0 and record.meter then rule.algorithm.refund(record.meter, rule, refunded, latest_usage(rule)) end
  record.moved = record.moved or is_reset or refunded > 0
  return refunded
end

-- Applies an operation on a sliding window, a log or a bucket. Its results are those of the functions in operations.lua.
local function by_meter(record, operation)
  local rule, op_kind = operation.rule, operation.op_kind
  local passes, refunded, wait = op_kind ~= TRANSFER, 0, 0
  meter_of(record, rule)
  if op_kind == CHARGE then
    passes, wait = charge_meter(record, operation)
  elseif op_kind == REPORT then
    wait = report_to_meter(record, operation)
  elseif op_kind == REFUND or op_kind == RESET then
    refunded = refund_to_meter(record, operation)
  end
  if operation.limit_kind == BUCKET then
    -- The record must outlive its level. If the refill rate was lowered, even a denial must extend the expiry, or the
    -- bucket would refill early.
    record.expires = max(record.expires, now + rule.algorithm.reset(record, rule))
  end
  return passes, refunded, wait
end

-- Applies one operation to a staged write, according to its limit kind. Each function returns whether the
-- operation passes, the amount refunded, and the wait time if it depends on the record.

-- Returns the current usage and the time until it reaches zero.
local function weigh(record, operation)
  local rule = operation.rule
  if rule then
    meter_of(record, rule)
    return min(rule.algorithm.used(record, rule), MAX_COUNT), rule.algorithm.reset(record, rule)
  elseif operation.limit_kind == CONCURRENCY then
    local last = record.holds:last()
    return record.holds:total(SUM), last and max(last.ends - now, 0) or 0
  end
  -- The store does not know when the window ends.
  return total(record, record.window_id), 0
end

-- Applies an operation on a fixed window.
local function by_counts(record, operation)
  local op_kind, window_id = operation.op_kind, operation.window_id
  if not can_hold(record, operation) then return false, 0, hold_wait(record, operation) end
  if op_kind == REFUND then return true, refund(record, window_id, operation.amount) end
  if op_kind == RESET then return true, refund(record, window_id, MAX_COUNT) end
  local used = op_kind == CHARGE and total(record, window_id)
  if op_kind == REPORT or op_kind == CHARGE and used + max(operation.amount, 1) <= operation.max_used then
    local wait = op_kind == CHARGE and share_wait(record, operation, used)
    if wait then return false, 0, wait end
    charge(record, window_id, operation.amount)
    return true, 0
  end
  return op_kind == PEEK, 0
end

local function charge_meter(staged, operation)
  local record, rule, cost, ceiling = staged.record, operation.rule, operation.amount, operation.max_used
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
  local wait = operation.demand_cap_duration > 0 and share_wait(record, operation, algorithm.used(record, rule))
  if wait then return false, wait end
  local delay = rule.shapes and algorithm.reset(record, rule) or 0
  if record.meter then algorithm.charge(record.meter, rule, cost, now) end
  charge(record, operation.window_id, cost)
  staged.moved = staged.moved or cost > 0
  return true, delay
end

-- Returns the wait for one more unit.
local function report_to_meter(staged, operation)
  local record, rule, algorithm = staged.record, operation.rule, operation.rule.algorithm
  local countable = MAX_COUNT - max(counts_of(record, operation.window_id), algorithm.used(record, rule))
  local cost = max(min(operation.amount, countable), 0)
  if record.meter then algorithm.report(record.meter, rule, cost, now) end
  charge(record, operation.window_id, cost)
  staged.moved = staged.moved or cost > 0
  return algorithm.wait(record, rule, 1, operation.max_used)
end

-- Returns how much was refunded.
local function refund_to_meter(staged, operation)
  local record, rule, is_reset = staged.record, operation.rule, operation.op_kind == RESET
  -- A reset clears the meter, including usage from earlier windows.
  if is_reset and record.meter then record.meter = rule.algorithm.meter(nil, rule, record) end
  local refunded = refund(record, operation.window_id, is_reset and MAX_COUNT or operation.amount)
  if refunded > 0 and record.meter then rule.algorithm.refund(record.meter, rule, refunded, latest_usage(rule)) end
  staged.moved = staged.moved or is_reset or refunded > 0
  return refunded
end

-- Applies an operation on a sliding window, a log or a bucket.
local function by_meter(staged, operation)
  local record, rule, op_kind = staged.record, operation.rule, operation.op_kind
  local passes, refunded, wait = op_kind ~= TRANSFER, 0, 0
  meter_of(record, rule)
  if op_kind == CHARGE then
    passes, wait = charge_meter(staged, operation)
  elseif op_kind == REPORT then
    wait = report_to_meter(staged, operation)
  elseif op_kind == REFUND or op_kind == RESET then
    refunded = refund_to_meter(staged, operation)
  end
  if operation.limit_kind == BUCKET then
    -- The record must outlive its level. If the refill rate was lowered, even a denial must extend the expiry, or the
    -- bucket would refill early.
    record.expires = max(record.expires, now + rule.algorithm.reset(record, rule))
  end
  return passes, refunded, wait
end

-- Applies an operation on a concurrency limit.
local function by_slots(record, operation)
  local op_kind, cost = operation.op_kind, operation.amount
  if op_kind ~= CHARGE then return op_kind == PEEK or op_kind == RESET, 0, 0 end
  local fits = record.holds:total(SUM) + max(cost, 1) <= operation.max_used
  if fits and (operation.terms or cost == 0) and can_hold(record, operation) then return true, 0, 0 end
  return false, 0, Holds.wait(record.holds, max(cost, 1), operation.max_used)
end

local function execute(staged, operation)
  if operation.op_kind == REFRESH then
    local holds = staged.record.holds
    return not (holds and Holds.has_expired(holds)), 0, operation.rule and 0
  end
  if operation.changes_hold then
    local passes = change_hold(staged.record, operation)
    staged.moved = staged.moved or passes
    return passes, 0
  end
  if operation.rule then return by_meter(staged, operation) end
  if operation.limit_kind == CONCURRENCY then return by_slots(staged.record, operation) end
  local needs_allocation = operation.request and (operation.op_kind == CHARGE or operation.op_kind == TRANSFER)
  if needs_allocation then return by_allocation(staged.record, operation) end
  return by_counts(staged.record, operation)
end

-- The amount of the reservations whose end could make room for a denied charge, and the wait for them.
local function holds_in_the_way(record, operation)
  local holds = record.holds
  if not holds or operation.limit_kind == CONCURRENCY then return 0 end
  local used, ceiling
  if operation.request then
    used, ceiling = allocation_of(record, operation)
  else
    used, ceiling = weigh(record, operation), operation.max_used
  end
  local over_limit = used - ceiling + max(operation.amount, 1)
  local over_cap = operation.terms and holds:total(SUM) - operation.terms.max_held + operation.amount or 0
  return Holds.status(holds, max(over_limit, over_cap, 1))
end

-- Applies one operation to a staged record, according to its limit kind. Each function returns whether the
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
  local op_kind, window_id, amount = operation.op_kind, operation.window_id, operation.amount
  if op_kind == REFUND then return true, refund(record, window_id, amount) end
  if op_kind == RESET then return true, refund(record, window_id, MAX_COUNT) end
  if op_kind == CHARGE then
    if not can_hold(record, operation) then return false, 0, hold_wait(record, operation) end
    local used = total(record, window_id)
    if used + (amount > 0 and amount or 1) > operation.max_used then return false, 0 end
    local wait = operation.demand_cap_duration and share_wait(record, operation, used)
    if wait then return false, 0, wait end
  elseif op_kind ~= REPORT then
    return op_kind == PEEK, 0
  end
  if amount > 0 then charge(record, window_id, amount) end
  return true, 0
end

-- Applies an operation on a concurrency limit.
local function by_slots(record, operation)
  local op_kind, cost = operation.op_kind, operation.amount
  if op_kind ~= CHARGE then return op_kind == PEEK or op_kind == RESET, 0, 0 end
  local fits = record.holds:total(SUM) + max(cost, 1) <= operation.max_used
  if fits and (operation.terms or cost == 0) and can_hold(record, operation) then return true, 0, 0 end
  return false, 0, Holds.wait(record.holds, max(cost, 1), operation.max_used)
end

local function execute(record, operation)
  local op_kind = operation.op_kind
  if op_kind == SETTLE or op_kind == EXTEND or op_kind == CONFIRM then
    local passes = change_hold(record, operation)
    if passes then record.moved = true end
    return passes, 0
  end
  if op_kind == REFRESH then return not (record.holds and Holds.has_expired(record.holds)), 0, operation.rule and 0 end
  if operation.rule then return Meters.execute(record, operation) end
  if operation.limit_kind == CONCURRENCY then return by_slots(record, operation) end
  if (op_kind == CHARGE or op_kind == TRANSFER) and operation.request then return by_allocation(record, operation) end
  return by_counts(record, operation)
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
  local over_cap = operation.terms and holds:total(SUM) - operation.terms[MAX_HELD] + operation.amount or 0
  return Holds.status(holds, max(over_limit, over_cap, 1))
end

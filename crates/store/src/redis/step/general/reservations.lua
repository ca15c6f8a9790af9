-- Operations on a record's holds, ported from crates/core/src/store/record.rs.

-- The last of a hold's terms. step.lua lists them.
local MAX_HELD = 4

-- Adds a hold, if there is room for it. The record lives until the hold ends.
local function add_hold(record, hold)
  if not Holds.add(record.holds, hold) then return false end
  if hold.ends > record.expires then record.expires = hold.ends end
  return true
end

-- The hold that an operation makes for its amount.
local function hold_for(record, operation)
  local id, ttl, on_expiry = unpack(operation.terms)
  local position = counts_in(record, operation.window_id)
  return new_hold(now + ttl, id, now, operation.window_id, operation.amount, on_expiry, position)
end

-- Refunds a part of a hold from its window's counts and from the meter. A rollback is a refund too: a sibling may have
-- sent the charge to other regions already.
local function refund_hold(record, operation, hold, amount)
  local rule = operation.rule
  if operation.limit_kind == BUCKET and amount > 0 and hold.made >= epoch and Meters.refund_if_late(record, operation, hold, amount) then return end
  if hold.window_id > record.window_id or hold.window_id + 1 < record.window_id then return end
  if hold.made >= epoch then
    amount = refund(record, hold.window_id, amount)
  else
    -- A replica may have a hold that was settled. Its second refund must not free other usage.
    local field = recovered_field(record, hold.window_id)
    local repeated = min(amount, record[field])
    record[field] = record[field] - repeated
    amount = refund_earlier_epochs(record, hold.window_id, amount - repeated)
  end
  if amount > 0 and rule and meter_of(record, rule) then
    rule.algorithm.refund_hold(record.meter, rule, amount, hold.made)
  end
end

-- Drops recovered refunds that no hold can repeat, so that they do not reduce refunds after the next loss.
local function prune_recovered_refunds(record)
  if record.recovered_refunds + record.previous_recovered_refunds == 0 then return end
  for age = 0, 1 do
    local window_id = record.window_id - age
    local field = recovered_field(record, window_id)
    if record[field] > 0 and not Holds.has_older(record.holds, window_id) then record[field] = 0 end
  end
end

-- Ends expired holds. Returns whether there was any. Holds from before this epoch stay charged, since the store may
-- have lost their settlement or confirmation.
local function expire_holds(record, operation)
  if not Holds.has_expired(record.holds) then return false end
  for _, hold in ipairs(Holds.take_expired(record.holds)) do
    local rolls_back = hold.on_expiry == EXPIRY_ROLLBACK
    if (rolls_back or hold.on_expiry == EXPIRY_REFUND) and hold.made >= epoch then
      refund_hold(record, operation, hold, hold.amount)
    elseif Holds.held_of(hold) > 0 and not rolls_back and operation.limit_kind ~= CONCURRENCY then
      hold.ends, hold.on_expiry = now + LAPSED_RETENTION, EXPIRY_LAPSED
      Holds.add(record.holds, hold)
    end
  end
  prune_recovered_refunds(record)
  keep_meter(record)
  return true
end

-- Applies a settlement, an extension or a confirmation. Returns whether it passes.
local function change_hold(record, operation)
  local op_kind, id, ttl, on_expiry = operation.op_kind, unpack(operation.terms)
  local ends, rolls_back = now + ttl, on_expiry == EXPIRY_ROLLBACK
  local must_roll_back = op_kind == CONFIRM or op_kind == SETTLE and rolls_back
  local hold, index = Holds.find(record.holds, id, function(known)
    if must_roll_back then return known.on_expiry == EXPIRY_ROLLBACK end
    return operation.accepts_lapsed or known.on_expiry ~= EXPIRY_LAPSED
  end)
  if not hold then return false end
  record.holds:replace(index, 1)
  local rest = min(hold.amount, operation.amount)
  if op_kind == SETTLE then
    if rest > 0 then refund_hold(record, operation, hold, rest) end
  elseif op_kind == EXTEND then
    if hold.on_expiry == EXPIRY_ROLLBACK then on_expiry = EXPIRY_ROLLBACK end
    add_hold(record, new_hold(ends, hold.id, hold.made, hold.window_id, rest, on_expiry, hold.position))
  elseif not rolls_back then
    add_hold(record, new_hold(ends, hold.id, hold.made, hold.window_id, hold.amount, on_expiry, hold.position))
  end
  if op_kind == SETTLE or not record.holds.pages[1] then prune_recovered_refunds(record) end
  return true
end

-- Whether the record can count a charge exactly, and has room for its hold if it needs one.
local function can_hold(record, operation)
  if operation.op_kind ~= CHARGE then return true end
  local used, refunded = counts_of(record, operation.window_id)
  -- Without refunds, the limit's own ceiling keeps the count exact.
  if refunded > 0 and used + operation.amount > MAX_COUNT then return false end
  local holds, terms = record.holds, operation.terms
  if not terms then return true end
  local cost = operation.amount
  local held = holds:total(SUM) + cost
  -- `Counts::has_range_for_hold`.
  local has_range = refunded + held <= MAX_WASTED_RANGE or cost * MIN_RANGE_PER_HELD_UNIT <= MAX_COUNT - used
  return has_range and not Holds.is_full(holds) and held <= terms[MAX_HELD]
end

-- The time until there is room for the hold of a charge.
local function hold_wait(record, operation)
  return operation.terms and Holds.wait(record.holds, operation.amount, operation.terms[MAX_HELD]) or 0
end

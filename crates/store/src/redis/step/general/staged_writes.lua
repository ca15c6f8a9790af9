-- Decoded operations, and staged writes: a command's working copies of its records.
--
-- Staging an operation updates the window, epoch and metadata of the `record`, which are written even if the command is
-- denied. `has_passed` is set once an operation may have changed more than that. `moved` is set if anything other than
-- time changed the meter, whose earlier state is `meter_list`.

local function operation_of(list)
  local key, op_kind, window_id, expires, address, quota, amount, not_before, not_after, max_used, flags, denied,
    demand_cap_duration, limit_kind, parameters, terms = unpack(list)
  local operation = {
    key = key, address = address, id = KEYS[key] .. address, op_kind = op_kind, window_id = window_id, expires = expires,
    quota = quota, amount = amount,
    is_valid = not_before <= now and now < not_after, max_used = max_used, denied = denied,
    demand_cap_duration = demand_cap_duration, limit_kind = limit_kind or COUNT, rule = limit_kind and rule_of(limit_kind, parameters),
    request = limit_kind == STRICT and parameters, access = limit_kind == STRICT and access_of(parameters[3], parameters[4]),
    terms = false, enforce = flags % FLAG_ACCEPTS_LAPSED == FLAG_ENFORCE, accepts_lapsed = flags >= FLAG_ACCEPTS_LAPSED,
    changes_hold = op_kind == SETTLE or op_kind == EXTEND or op_kind == CONFIRM or op_kind == REFRESH,
  }
  if op_kind == REFUND then
    operation.restore_time, operation.shortfall, operation.intact_epoch = unpack(terms)
  elseif op_kind == TRANSFER then
    operation.recipient = terms[1]
  elseif terms then
    operation.terms = {id = terms[1], ttl = terms[2], on_expiry = terms[3], max_held = terms[4]}
  end
  return operation
end

-- Reads the holds of a record that has some.
local function unfold(record)
  record.holds = holds_of(record, record.hold_pages)
  Holds.follow_clock(record.holds)
end

local function new_staged_write(operation)
  local record, rule = read(operation.key, operation.address, operation.window_id), operation.rule
  if record.hold_pages and not pcall(unfold, record) then fail_at(operation.key, 'other content') end
  -- Persist a backward clock step even on a denial, or the meter would stall until the clock catches up.
  local is_ahead = rule and record.meter_list and record.meter_list[READ_AT] > now
  if is_ahead and meter_of(record, rule) then keep_meter(record) end
  return {record = record, meter_list = record.meter_list, has_passed = false, moved = false}
end

-- Moves a record to an operation's epoch and window. Returns false if the record has moved on.
local function advance(record, operation)
  local op_kind, window_id = operation.op_kind, operation.window_id
  if record.tag ~= present_tag then enter_epoch(record, present_tag) end
  if operation.changes_hold or window_id == record.window_id then return true end
  if not enter_window(record, window_id) then return false end
  -- Sliding windows and new holds require the newest window. The record lacks the history to decide an older one.
  local needs_newest = operation.terms and op_kind == CHARGE
    or operation.limit_kind == SLIDING_WINDOW and (op_kind == CHARGE or op_kind == REPORT or op_kind == PEEK)
  return not needs_newest or window_id == record.window_id
end

-- Returns the staged write for an operation's record, advanced to its window. Returns nil if that window disagrees with
-- the store's clock or is too old. `staged_writes` is indexed by the `id` of records.
local function staged_write_for(staged_writes, operation)
  if not operation.changes_hold and not operation.is_valid then return nil end
  local staged = staged_writes[operation.id] or new_staged_write(operation)
  staged_writes[operation.id] = staged
  local record = staged.record
  if not advance(record, operation) then return nil end

  if record.holds then
    staged.moved = expire_holds(record, operation) or staged.moved
  elseif operation.terms or operation.limit_kind == CONCURRENCY then
    record.holds = holds_of(record)
  end
  if operation.expires > record.expires then record.expires = operation.expires end
  if operation.quota > 0 then record.quota = operation.quota end
  if operation.denied > 0 and operation.window_id == record.window_id then
    record.denied = min(record.denied + operation.denied, MAX_COUNT)
  end
  return staged
end

-- Undoes the operations of a denied command by staging them again without applying them. That is cheaper overall than
-- copying every record in advance.
local function roll_back(staged, operations)
  local changed, restaged = staged.record, {}
  local id = KEYS[changed.key] .. changed.address
  for _, operation in ipairs(operations) do
    if operation.id == id then staged_write_for(restaged, operation) end
  end
  local record = restaged[id].record
  record.expires, record.shares_end = changed.expires, changed.shares_end
  staged.record = record
end

-- Serializes the record of a decided command into `staged.form`.
local function finish(staged, operations, admitted)
  if not admitted and (staged.has_passed or staged.moved) then
    roll_back(staged, operations)
  elseif not staged.moved then
    -- Time alone is not worth a write.
    staged.record.meter_list = staged.meter_list
  end
  local record = staged.record
  record.hold_pages = record.holds and record.holds.pages[1] and record.holds.pages
  staged.form = stored_form(record)
  if not is_empty(record) then grow(record.key, staged.form.bytes) end
end

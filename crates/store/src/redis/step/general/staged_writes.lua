-- Decoded operations, and staged writes: a command's working copies of its records.
--
-- A staged write has two `outcomes`. `lifted` has only the updated window, epoch and metadata, and is written if the
-- command is denied. `charged` is written if it is admitted. `moved` is set if anything other than time changed the
-- meter.

local function operation_of(list)
  local key, op_kind, window_id, expires, caller, quota, amount, not_before, not_after, max_used, enforce, denied,
    shares_last, limit_kind, parameters, terms = unpack(list)
  return {
    key = key, op_kind = op_kind, window_id = window_id, expires = expires, caller = caller, quota = quota, amount = amount,
    is_valid = not_before <= now and now < not_after, max_used = max_used, enforce = enforce == 1, denied = denied,
    shares_last = shares_last, limit_kind = limit_kind or COUNT, rule = limit_kind and rule_of(limit_kind, parameters),
    request = limit_kind == STRICT and parameters, access = limit_kind == STRICT and access_of(parameters[3], parameters[4]),
    terms = terms and {id = terms[1], ttl = terms[2], on_expiry = terms[3], max_held = terms[4]},
    changes_hold = op_kind == SETTLE or op_kind == EXTEND or op_kind == CONFIRM or op_kind == REFRESH,
  }
end

-- Reads the lists of a record that the step changes.
local function unfold(record)
  if record.hold_pages then
    record.holds = holds_of(record, record.hold_pages)
    Holds.follow_clock(record.holds)
  end
end

-- A staged write that has only the outcome `lifted` so far.
local function new_staged_write(operation)
  local record, rule = read(operation.key, operation.caller, operation.window_id), operation.rule
  if not pcall(unfold, record) then fail_at(operation.key, 'other content') end
  -- Persist a backward clock step even on a denial, or the meter would stall until the clock catches up.
  local is_ahead = rule and record.meter_list and record.meter_list[READ_AT] > now
  if is_ahead and meter_of(record, rule) then keep_meter(record) end
  return {lifted = record, charged = false, outcomes = {record}, moved = false, base_expiry = operation.expires}
end

-- Returns an independently modifiable copy of a record.
local function copy_of(record)
  record.shares_entries = true
  return {
    key = record.key, caller = record.caller, found = record.found, expires = record.expires, window_id = record.window_id,
    tag = record.tag, quota = record.quota, used = record.used, refunded = record.refunded,
    denied = record.denied, previous_used = record.previous_used, previous_refunded = record.previous_refunded,
    previous_denied = record.previous_denied, shares_end = record.shares_end,
    recovered_refunds = record.recovered_refunds, previous_recovered_refunds = record.previous_recovered_refunds,
    entries = record.entries, shares_entries = true,
    compact_entries = record.compact_entries, packed_entries = record.packed_entries,
    meter_list = record.meter_list,
    holds = record.holds and holds_of(record, record.holds.pages),
  }
end

-- Moves a staged write to an operation's epoch and window. Returns false if the record has moved on.
local function advance_staged_write(staged, operation)
  local op_kind, window_id = operation.op_kind, operation.window_id
  for _, record in ipairs(staged.outcomes) do enter_epoch(record, present_tag) end
  if operation.changes_hold then return true end
  for _, record in ipairs(staged.outcomes) do
    if not enter_window(record, window_id) then return false end
  end
  -- Sliding windows and new holds require the newest window. The record lacks the history to decide an older one.
  local newest_only = operation.terms and (op_kind == CHARGE or op_kind == RESTORE)
    or operation.limit_kind == SLIDING_WINDOW and (op_kind == CHARGE or op_kind == REPORT or op_kind == PEEK)
  return not newest_only or window_id == staged.lifted.window_id
end

-- Applies an operation's metadata, whether or not its command is admitted.
local function update_metadata(record, operation)
  local window_id = operation.window_id
  record.expires = max(record.expires, operation.expires)
  if operation.quota > 0 then record.quota = operation.quota end
  if window_id == record.window_id then record.denied = min(record.denied + operation.denied, MAX_COUNT) end
end

-- Returns the staged write for an operation's record, advanced to its window. Returns nil if that window disagrees with
-- the store's clock or is too old. `staged_writes` is indexed like KEYS.
local function staged_write_for(staged_writes, operation)
  if not operation.changes_hold and not operation.is_valid then return nil end
  local staged = staged_writes[operation.key] or new_staged_write(operation)
  staged_writes[operation.key] = staged
  local fits = advance_staged_write(staged, operation)
  if fits then
    for _, record in ipairs(staged.outcomes) do
      staged.moved = expire_holds(record, operation.rule) or staged.moved
      keep_meter(record)
      update_metadata(record, operation)
      if operation.terms or operation.limit_kind == CONCURRENCY then record.holds = record.holds or holds_of(record) end
    end
  end
  -- Both outcomes are identical up to this point, so copy only now.
  staged.charged = staged.charged or copy_of(staged.lifted)
  staged.outcomes[2] = staged.charged
  return fits and staged or nil
end

-- Selects the outcome to write and prepares its lists for storage.
local function outcome_of(staged, admitted)
  local record = admitted and staged.charged or staged.lifted
  -- Time alone is not worth a write.
  if not staged.moved then record.meter_list = staged.lifted.meter_list end
  record.expires, record.shares_end = staged.charged.expires, staged.charged.shares_end
  record.hold_pages = record.holds and record.holds.pages[1] and record.holds.pages
  return record
end

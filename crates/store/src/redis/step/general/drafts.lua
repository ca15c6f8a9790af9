-- Operations with named fields, and drafts: the records of a command while the step works on them.
--
-- A draft has two `outcomes`. `lifted` is moved to the window and the epoch, and has the facts of the operations. It is
-- written if the command is refused. `charged` is written if it is admitted. `moved` says whether anything but time
-- has moved the meter.

local function operation_of(list)
  local key, work, window_id, expires, caller, quantity, amount, not_before, not_after, max_used, enforce, refused,
    shares_last, basis, parameters, terms = unpack(list)
  return {
    key = key, work = work, window_id = window_id, expires = expires, caller = caller, quantity = quantity, amount = amount,
    is_valid = not_before <= now and now < not_after, max_used = max_used, enforce = enforce == 1, refused = refused,
    shares_last = shares_last, basis = basis or COUNT, rule = basis and rule_of(basis, parameters),
    request = basis == STRICT and parameters, access = basis == STRICT and access_of(parameters[3], parameters[4]),
    terms = terms and {id = terms[1], lasts = terms[2], on_expiry = terms[3], max_held = terms[4]},
    changes_hold = work == SETTLE or work == EXTEND or work == CONFIRM or work == REFRESH,
  }
end

-- Reads the lists of a record that the step changes.
local function unfold(record)
  if record.hold_pages then
    record.holds = holds_of(record, record.hold_pages)
    Holds.follow_clock(record.holds)
  end
end

-- A draft that has only the outcome `lifted` so far.
local function new_draft(operation)
  local record, rule = read(operation.key, operation.caller, operation.window_id), operation.rule
  if not pcall(unfold, record) then fail_at(operation.key, 'other content') end
  -- The clock was set back. A refusal writes that too: else the meter would stand still until the clock is back.
  local is_ahead = rule and record.meter_list and record.meter_list[READ_AT] > now
  if is_ahead and meter_of(record, rule) then keep_meter(record) end
  return {lifted = record, charged = false, outcomes = {record}, moved = false, usual = operation.expires}
end

-- A copy of a record that the step can change by itself.
local function copy_of(record)
  record.shares_entries = true
  return {
    key = record.key, caller = record.caller, found = record.found, expires = record.expires, window_id = record.window_id,
    tag = record.tag, quantity = record.quantity, used = record.used, refunded = record.refunded,
    refused = record.refused, previous_used = record.previous_used, previous_refunded = record.previous_refunded,
    previous_refused = record.previous_refused, shares_end = record.shares_end,
    recovered_refunds = record.recovered_refunds, previous_recovered_refunds = record.previous_recovered_refunds,
    entries = record.entries, shares_entries = true,
    plain_entries = record.plain_entries, packed_entries = record.packed_entries,
    meter_list = record.meter_list,
    holds = record.holds and holds_of(record, record.holds.pages),
  }
end

-- Moves a draft to an operation's epoch and window. Returns false if the record has moved on.
local function move_draft(draft, operation)
  local work, window_id = operation.work, operation.window_id
  for _, record in ipairs(draft.outcomes) do enter_epoch(record, present_tag) end
  if operation.changes_hold then return true end
  for _, record in ipairs(draft.outcomes) do
    if not enter_window(record, window_id) then return false end
  end
  -- The record no longer has what counts against the window before the newest, and holds are made in the newest.
  local newest_only = operation.terms and (work == CHARGE or work == RESTORE)
    or operation.basis == SLIDING_WINDOW and (work == CHARGE or work == REPORT or work == PEEK)
  return not newest_only or window_id == draft.lifted.window_id
end

-- Takes what an operation states, whether its command is admitted or not.
local function take_facts(record, operation)
  local window_id = operation.window_id
  record.expires = max(record.expires, operation.expires)
  if operation.quantity > 0 then record.quantity = operation.quantity end
  if window_id == record.window_id then record.refused = min(record.refused + operation.refused, COUNT_MAX) end
end

-- The draft of an operation's record, moved to its window. Returns nil if the window does not fit the store's clock,
-- or the record has moved on. `drafts` are those of the command, by index into KEYS.
local function draft_for(drafts, operation)
  if not operation.changes_hold and not operation.is_valid then return nil end
  local draft = drafts[operation.key] or new_draft(operation)
  drafts[operation.key] = draft
  local fits = move_draft(draft, operation)
  if fits then
    for _, record in ipairs(draft.outcomes) do
      draft.moved = expire_holds(record, operation.rule) or draft.moved
      keep_meter(record)
      take_facts(record, operation)
      if operation.terms or operation.basis == PLACES then record.holds = record.holds or holds_of(record) end
    end
  end
  -- Up to here the outcomes of a new draft are the same, so the work was done once.
  draft.charged = draft.charged or copy_of(draft.lifted)
  draft.outcomes[2] = draft.charged
  return fits and draft or nil
end

-- The record that a draft leaves, with the lists that are stored.
local function outcome_of(draft, admitted)
  local record = admitted and draft.charged or draft.lifted
  -- Time alone is not worth a write.
  if not draft.moved then record.meter_list = draft.lifted.meter_list end
  record.expires, record.shares_end = draft.charged.expires, draft.charged.shares_end
  record.hold_pages = record.holds and record.holds.pages[1] and record.holds.pages
  return record
end

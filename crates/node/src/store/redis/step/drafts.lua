-- Operations with named fields, and drafts: the records of a command while the step works on them.
--
-- A draft has two outcomes. `lifted` is moved to the window and the epoch, and has the facts of the operations. It is
-- written if the command is refused. `charged` is written if it is admitted. `moved` says whether anything but time
-- has moved the meter.

local operations = {}
for i = FIRST_OPERATION, #args do
  local key, work, label, expires, caller, quantity, amount, not_before, not_after, max_used, enforce, refused, basis,
    parameters, terms = unpack(args[i])
  operations[#operations + 1] = {
    key = key, work = work, label = label, expires = expires, caller = caller, quantity = quantity, amount = amount,
    is_valid = not_before <= now and now < not_after, max_used = max_used, enforce = enforce == 1, refused = refused,
    basis = basis or COUNT, rule = basis and rule_of(basis, parameters),
    request = basis == RIGHTS and rights().request(parameters),
    terms = terms and {id = terms[1], lasts = terms[2], on_expiry = terms[3], max_held = terms[4]},
    changes_hold = work == SETTLE or work == EXTEND or work == CONFIRM or work == REFRESH,
  }
end

-- By index into KEYS.
local drafts = {}

-- Reads the lists of a record that the step changes.
local function unfold(r)
  r.holds = holds_of(r.hold_list)
  if r.account_list then rights().unfold(r) end
end

local function new_draft(op)
  local r = read(op.key, op.caller, op.label)
  if not pcall(unfold, r) then fail_at(op.key, 'other content') end
  follow_clock(r.holds)
  -- The clock was set back. A refusal writes that too: else the meter would stand still until the clock is back.
  if op.rule and r.meter_list and r.meter_list[READ_AT] > now and meter_of(r, op.rule) then keep_meter(r) end
  local charged = {}
  for field, value in pairs(r) do charged[field] = value end
  charged.holds, charged.entries = {unpack(r.holds)}, {}
  for i, entry in ipairs(r.entries) do charged.entries[i] = {unpack(entry)} end
  return {lifted = r, charged = charged, moved = false, usual = op.expires}
end

local function enter(r, label)
  if not r.account or label <= r.label then return enter_window(r, label) end
  rights().enter_term(r, label)
  return true
end

-- Takes what an operation states, whether its command is admitted or not.
local function take_facts(r, op)
  r.expires = max(r.expires, op.expires)
  if op.quantity > 0 then r.quantity = op.quantity end
  if op.label == r.label then r.refused = min(r.refused + op.refused, COUNT_MAX) end
  if op.request then
    local used, refunded = counts_of(r, op.label)
    set_counts(r, op.label, max(used, op.request.floor_used), max(refunded, op.request.floor_refunded))
  end
end

-- The draft of an operation's record, moved to its window. Returns nil if the window does not fit the store's clock,
-- or the record has moved on.
local function draft_for(op)
  if not op.changes_hold and not op.is_valid then return nil end
  local d, request, work = drafts[op.key] or new_draft(op), op.request, op.work
  drafts[op.key] = d
  local lifted, charged = d.lifted, d.charged
  enter_epoch(lifted, request and ALL_EPOCHS or present_tag)
  enter_epoch(charged, request and ALL_EPOCHS or present_tag)
  if not op.changes_hold then
    local renews = request and request.renewal and request.access == OPEN and work ~= LIFT
    if renews and lifted.mark and op.label == lifted.label + 1 then
      -- Only what is still used at the end of the old term is carried over.
      rights().renew(d, request, max(request.starts - request.renewal.term, 0), request.starts)
    end
    if not (enter(lifted, op.label) and enter(charged, op.label)) then return nil end
  end
  -- The record no longer has what counts against the window before the newest, and holds are made in the newest.
  local newest_only = op.terms and (work == CHARGE or work == RESTORE)
    or op.basis == SLIDING_WINDOW and (work == CHARGE or work == REPORT or work == PEEK)
  if newest_only and op.label ~= charged.label then return nil end
  expire_holds(lifted, op.rule)
  keep_meter(lifted)
  d.moved = expire_holds(charged, op.rule) or d.moved
  take_facts(lifted, op)
  take_facts(charged, op)
  return d
end

-- The record that a draft leaves, with the lists that are stored.
local function outcome_of(d, admitted)
  local r = admitted and d.charged or d.lifted
  -- Time alone is not worth a write.
  if not d.moved then r.meter_list = d.lifted.meter_list end
  r.expires, r.hold_list = d.charged.expires, list_of_holds(r.holds)
  if r.account then rights().fold(r) end
  return r
end

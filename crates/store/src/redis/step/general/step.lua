-- The general step: any command. All enforced operations pass, or nothing is charged.
--
-- command    {idempotency, operations …}, or {0, one merge}
-- idempotency
--            0, or {index into KEYS, ms to keep the response, fingerprint, nonce, whether a denial is kept, response to
--            keep, new progress, the progress that must be stored}
-- progress   {} or {used, kept, whether final, writer}, and perhaps used and kept of each unit
-- operation  {index into KEYS, work, window ID, expires, address, quota, amount, not_before, not_after, max_used, flags,
--            denied, demand_cap_duration}, and unless it is a COUNT without terms: kind, its parameters, perhaps terms;
--            or a string (reports.lua)
-- address    the caller of a value, followed by the name of a record in it
-- flags      FLAG_ENFORCE, plus FLAG_ACCEPTS_LAPSED
-- terms      of a hold: {ID, TTL, on expiry, max_held}; of a refund: {restore_time, shortfall, perhaps the intact epoch};
--            of a transfer: {recipient}
-- merge      {index into KEYS, MERGE, window ID, expires, address, quota, entries}, and of a bucket or a log: kind, its
--            parameters, perhaps the sender's level
--
-- The amount is the units to charge, refund, leave unused of a hold, or have transferred. The file of each kind describes its
-- parameters.
--
-- The result is two lists. The first has numbers:
--   {WRONG_WINDOW, the newest window ID of each operation's record or 0}
--   {IDEMPOTENCY_MISMATCH}
--   {REPEATED, how many numbers of a progress follow, nonce, time of the first run, its response}
--   {admitted, for each operation: passes and a detail; then for each peek or denied charge with open reservations:
--   its index from 0 on, their amount, the wait for them, and whether there are too many}
-- A detail is NO_DETAIL, or STATUS with used, wait and reset. WITH_REFUND and an amount precede it if anything was
-- refunded. Here the access follows it for STRICT, unless skipped.
-- A response is `admitted`, and for each operation: window ID, passes, used, refunded, usage of other entries, and a
-- detail.
-- The second list has each operation's record after the step, or an empty string. The node reads all counts there.
-- A fast-path report has the detail REPLAY and its record before the step, on which the node replays it.

-- Returns a list with room for eight values. Lua would otherwise rehash it at each power of two.
local function short_list(first)
  return {first, nil, nil, nil, nil, nil, nil, nil}
end

-- The most that a refund may return without changing an entry that nodes may still be restoring.
local function max_refund_of(record, operation)
  if math.abs(now - epoch) >= operation.restore_time then return math.huge end
  local used, refunded = counts_of(record, operation.window_id)
  return max(used - refunded, 0)
end

-- Whether a refund must fail because nodes may still be writing its charge.
local function is_early_refund(record, operation, refunded)
  local is_short = refunded < operation.amount
  if operation.shortfall == SHORTFALL_UNLESS_LOST then
    return is_short and epoch > operation.intact_epoch and math.abs(now - epoch) < RECOVERY_TIMEOUT
  end
  if operation.shortfall ~= SHORTFALL_FORBIDDEN then return false end
  if is_short or not record.holds then return is_short end

  -- Open reservations still need their units for their own refunds.
  local used, given_back = counts_of(record, operation.window_id)
  local usage, held = max(used - given_back, 0), 0
  for _, entry in ipairs(record.entries) do
    if entry[WINDOW_ID] == operation.window_id and entry[REGION] == LOCAL_REGION then usage = usage + net_of(entry) end
  end
  record.holds:visit_all(function() return true end, function(hold)
    if hold.window_id == operation.window_id then held = held + Holds.held_of(hold) end
  end)
  return usage < min(held, MAX_COUNT)
end

-- Applies an operation to its staged record and records the result. Returns whether anything changed.
local function decide(record, operation)
  local op_kind = operation.op_kind
  local max_refund = op_kind == REFUND and operation.enforce and max_refund_of(record, operation)
  local passes, refunded, wait = execute(record, operation)
  if passes then record.has_passed = true end
  if max_refund and (refunded > max_refund or is_early_refund(record, operation, refunded)) then passes = false end

  local may_do_nothing = op_kind == REFUND or op_kind == RESET or op_kind == CHARGE and operation.amount == 0 and not operation.terms
  local has_changed = passes and (refunded > 0 or not may_do_nothing)
  if op_kind == CHARGE and passes and operation.terms then
    add_hold(record, hold_for(record, operation))
  elseif op_kind == CHARGE and not passes then
    operation.held, operation.held_for = holds_in_the_way(record, operation)
    operation.too_many = operation.terms and Holds.is_full(record.holds) and 1 or 0
  elseif op_kind == PEEK and record.holds and operation.limit_kind ~= CONCURRENCY then
    operation.held, operation.held_for = Holds.status(record.holds, 1)
    operation.too_many = 0
  elseif op_kind == RESET and passes then
    -- A reset has already refunded the held units, so ending those holds must not refund later usage.
    local used, given_back = counts_of(record, operation.window_id)
    local has_emptied = record.holds and used <= given_back
      and Holds.empty_where(record.holds, function(hold) return hold.window_id <= operation.window_id end)
    has_changed = has_changed or has_emptied
  end
  -- The next operation on this record may have another rule.
  if record.meter then keep_meter(record) end
  if passes then operation.passes = 1 end
  if wait then operation.wait = wait end
  if passes and refunded > 0 then operation.refunded = refunded end
  return has_changed
end

-- Decides a command. Returns its operations, its staged records, whether it is admitted, and whether it has changed
-- anything; or nil if a window does not fit.
local function decide_all(command)
  local operations, staged, admitted, has_changed = short_list(), {}, true, false
  for i = 1, #command - 1 do
    local list, operation, record = command[i + 1], nil, nil
    if type(list) == 'string' then operation, list = report_of(list) end
    if list then operation, record = stage(staged, list) end
    operations[i] = operation
    if record then
      has_changed = decide(record, operation) or has_changed
      admitted = admitted and (operation.passes > 0 or not operation.enforce)
    elseif list and operation.op_kind ~= REFUND and operation.op_kind ~= RESET then
      -- These are skipped instead, since a closed window needs no correction.
      return nil
    end
  end
  return operations, staged, admitted, has_changed
end

-- The reply for a wrong window, or a command that is past its deadline. It includes each record's newest window so that one retry is enough.
local function wrong_window(command)
  local reply = {WRONG_WINDOW}
  for i = 2, #command do
    local encoded = command[i]
    local _, key, address
    if type(encoded) == 'string' then _, key, address = read_values(encoded, 2, 0) else key, _, _, _, address = unpack(encoded) end
    reply[i] = read(key, address, 0).window_id
  end
  return {reply, {}}
end

-- The STATUS detail of an operation that has a `wait`, once its command is decided.
local function status_of(operation)
  local record = operation.record
  local used, reset = weigh(record, operation)
  -- As in the core, a further operation on a bucket finds the level that this one's rule has left.
  if operation.limit_kind == BUCKET then keep_meter(record) end
  return {STATUS, used, operation.wait, reset}
end

local function add_detail(numbers, operation, status)
  if operation.refunded then append(numbers, {WITH_REFUND, operation.refunded}) end
  if status then append(numbers, status) else numbers[#numbers + 1] = NO_DETAIL end
end

-- Adds an operation's part to the response that an idempotency record keeps.
local function add_to_outcome(saved_outcome, operation, status)
  local record, window_id = operation.record, operation.window_id
  local used, refunded, tag, others = 0, 0, 0, 0
  if record then
    tag = present_tag
    used, refunded = counts_in(record, window_id)
    if record.entries[1] then others = total_of_entries(record, window_id) end
  end
  local last = #saved_outcome
  saved_outcome[last + 1], saved_outcome[last + 2] = window_id, operation.passes
  saved_outcome[last + 3], saved_outcome[last + 4] = used, refunded
  saved_outcome[last + 5], saved_outcome[last + 6] = tag, others
  add_detail(saved_outcome, operation, status)
end

-- The result of a decided command. If there is a `saved_outcome`, each operation is added to it.
local function result_of(operations, admitted, saved_outcome)
  local numbers, records, held = short_list(admitted and 1 or 0), short_list(), nil
  for i = 1, #operations do
    local operation, last = operations[i], #numbers
    if operation.found then
      numbers[last + 1], numbers[last + 2], records[i] = 1, REPLAY, operation.found
    else
      local record, status = operation.record, operation.wait and status_of(operation)
      numbers[last + 1] = operation.passes
      add_detail(numbers, operation, status)
      if record and operation.access then numbers[#numbers + 1] = operation.access end
      records[i] = record and record.reply or ''
      if saved_outcome then add_to_outcome(saved_outcome, operation, status) end
      if (operation.held or 0) > 0 then
        held = held or {}
        append(held, {i - 1, operation.held, operation.held_for, operation.too_many})
      end
    end
  end
  if held then append(numbers, held) end
  return {numbers, records}
end

-- Created lazily.
local merge

local function step(command)
  values, has_new_caller = {}, false
  if command[2][2] == MERGE then
    merge = merge or make_merge()
    return merge(command[2])
  end
  local idempotency = command[1] ~= 0 and idempotency_of(command[1])
  local repeated = idempotency and recall(idempotency)
  if repeated then return repeated end

  local operations, staged, admitted, has_changed = decide_all(command)
  if not operations then return wrong_window(command) end
  finish(staged, operations, admitted)
  require_space()
  local saved_outcome = idempotency and short_list(admitted and 1 or 0)
  local result = result_of(operations, admitted, idempotency and not idempotency.saved_outcome and saved_outcome)

  -- Nothing is read from here on.
  local earlier_writes, only_peeks = writes, true
  for i = 1, #operations do
    local operation = operations[i]
    if operation.found then put_report(operation) end
    only_peeks = only_peeks and operation.op_kind == PEEK
  end
  for _, record in next, staged do
    -- A peek that has ended holds is written, or each further peek would end them again.
    if not only_peeks or record.moved then put(record) end
  end
  write_values()
  if idempotency then remember(idempotency, saved_outcome, has_changed, writes > earlier_writes) end
  return result
end

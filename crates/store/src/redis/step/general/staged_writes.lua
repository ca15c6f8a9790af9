-- Decoded operations, and staged writes: a command's working copies of its records.
--
-- Staging an operation updates the window, epoch and metadata of its record, which are written even if the command is
-- denied. The record's `has_passed` is set once an operation may have changed more than that. `moved` is set if anything
-- other than time changed the meter, whose earlier state is `staged_meter`.

local function read_staged(key, address, window_id, rule)
  local record = read(key, address, window_id)
  if record.hold_pages then
    record.holds = holds_of(record, record.hold_pages)
    if not pcall(Holds.follow_clock, record.holds) then fail_at(key, 'other content') end
  end
  if record.meter_list then
    -- Persist a backward clock step even on a denial, or the meter would stall until the clock catches up.
    if rule and record.meter_list[READ_AT] > now and meter_of(record, rule) then keep_meter(record) end
    record.staged_meter = record.meter_list
  end
  return record
end

-- Moves a record to an operation's window, which differs from its own. Returns false if the record has moved on.
local function advance(record, operation)
  local op_kind, window_id = operation.op_kind, operation.window_id
  if not enter_window(record, window_id) then return false end
  -- Sliding windows and new holds require the newest window. The record lacks the history to decide an older one.
  local needs_newest = operation.terms and op_kind == CHARGE
    or operation.limit_kind == SLIDING_WINDOW and (op_kind == CHARGE or op_kind == REPORT or op_kind == PEEK)
  return not needs_newest or window_id == record.window_id
end

-- Decodes an operation, and stages it on its record among the `staged` ones. Returns the operation, and the record unless
-- the window disagrees with the store's clock or is too old.
local function stage(staged, list)
  local key, op_kind, window_id, expires, address, quota, amount, not_before, not_after, max_used, flags, denied,
    demand_cap_duration, limit_kind, parameters, terms = unpack(list)
  -- Each field is costly, so those that most operations lack are added only if needed. The table has room for 16.
  local operation = {
    list = list, op_kind = op_kind, window_id = window_id, amount = amount, max_used = max_used,
    limit_kind = limit_kind or COUNT, terms = terms, enforce = flags % FLAG_ACCEPTS_LAPSED == FLAG_ENFORCE, passes = 0,
  }
  if flags >= FLAG_ACCEPTS_LAPSED then operation.accepts_lapsed = true end
  if demand_cap_duration > 0 then operation.demand_cap_duration, operation.quota = demand_cap_duration, quota end
  if limit_kind == STRICT then
    operation.request, operation.access = parameters, access_of(parameters[3], parameters[4])
  elseif limit_kind and limit_kind ~= COUNT and limit_kind ~= CONCURRENCY then
    Meters = Meters or make_meters()
    operation.rule = Meters.rule_of(limit_kind, parameters)
  end
  if op_kind == REFUND then
    operation.terms, operation.restore_time, operation.shortfall, operation.intact_epoch = nil, unpack(terms)
  elseif op_kind == TRANSFER then
    operation.terms, operation.recipient = nil, terms[1]
  end

  local changes_hold = op_kind == SETTLE or op_kind == EXTEND or op_kind == CONFIRM or op_kind == REFRESH
  if not changes_hold and (now < not_before or now >= not_after) then return operation end
  local id, record = address, staged[address]
  -- Joining strings is costly, and records in different hashes rarely have the same address.
  if record and record.key ~= key and KEYS[record.key] ~= KEYS[key] then
    id = KEYS[key] .. address
    record = staged[id]
  end
  if not record then
    record = read_staged(key, address, window_id, operation.rule)
    staged[id] = record
  end
  if record.tag ~= present_tag then enter_epoch(record, present_tag) end
  if not changes_hold and window_id ~= record.window_id and not advance(record, operation) then return operation end

  local holds = record.holds
  if holds then
    if holds.pages[1] and expire_holds(record, operation) then record.moved = true end
  elseif operation.terms or limit_kind == CONCURRENCY then
    record.holds = holds_of(record)
  end
  if expires > record.expires then record.expires = expires end
  if quota > 0 then record.quota = quota end
  if denied > 0 and window_id == record.window_id then record.denied = min(record.denied + denied, MAX_COUNT) end
  operation.record = record
  return operation, record
end

-- Undoes the operations of a denied command by staging them again without applying them. That is cheaper overall than
-- copying every record in advance. Returns the record that replaces the `changed` one.
local function roll_back(changed, operations)
  local restaged = {}
  for _, operation in ipairs(operations) do
    local key, _, _, _, address = unpack(operation.list or NONE)
    if address == changed.address and KEYS[key] == KEYS[changed.key] then
      operation.record = select(2, stage(restaged, operation.list))
    end
  end
  local _, record = next(restaged)
  record.expires, record.shares_end = changed.expires, changed.shares_end
  return record
end

-- Serializes the staged records of a decided command.
local function finish(staged, operations, admitted)
  for id, record in next, staged do
    if not admitted and (record.has_passed or record.moved) then
      record = roll_back(record, operations)
      staged[id] = record
    elseif record.meter_list and not record.moved then
      -- Time alone is not worth a write.
      record.meter_list = record.staged_meter
    end
    local holds = record.holds
    if holds then record.hold_pages = holds.pages[1] and holds.pages end
    serialize(record)
  end
end

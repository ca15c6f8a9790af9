-- Records: how the general step reads and writes them. ../../value.lua describes where they are, and their compact form.
--
-- The tail of a GENERAL record is a sequence of values in MessagePack. A missing list is a 0, and zeros at the end are
-- left out:
--   window ID, epoch tag, used, previous used, quota, entries, refunded, previous refunded, denied, meter, the pages of
--   its holds, previous denied, the end of shares, recovered refunds, previous recovered refunds
-- Later fields go to the end, where this script ignores them.
-- Meter and holds stay lists here, since most commands do not look into them. Their files describe them.

-- The places in a meter. Every meter begins with its kind, and with when it was last read. The others are a bucket's.
local KIND, READ_AT, UNIT, LEVEL, DEBT = 1, 2, 3, 4, 5
-- The functions of meters.lua, which are created with the first rule.
local Meters

-- Advances a record's meter to now and returns it, or nil if the rule has none. `keep_meter` saves the result.
local function meter_of(record, rule)
  if not record.meter and rule.algorithm.meter then
    record.meter, record.algorithm = rule.algorithm.meter(record.meter_list, rule, record), rule.algorithm
  end
  return record.meter
end

local function keep_meter(record)
  if record.meter then record.meter_list, record.meter = record.algorithm.list(record.meter), nil end
end

-- Aborts the command because a key holds invalid data.
local function fail_at(key, what)
  error('TIDEGATE record ' .. KEYS[key] .. ' has ' .. what, 0)
end

-- The values that the current command has read, by their index in KEYS, and whether it has grown a new one.
local values, has_new_caller

-- Returns a record's name, and its bytes or '' if it is missing or has expired. The `address` is its caller
-- followed by its name.
local function bytes_at(key, address)
  local caller, name = unpack_bytes('>c16I6', address)
  local value = values[key]
  local stored, expiry
  if value then stored = value.bytes else stored, expiry = read_value(KEYS[key], caller) end
  local is_parsed, before, bytes, after = pcall(split_value, stored, name)
  if not is_parsed then fail_at(key, 'other content') end
  if value then
    value.split_at, value.before, value.after = name, before, after
  else
    values[key] = {caller = caller, bytes = stored, stored_expiry = expiry, split_at = name, before = before, after = after}
  end
  return name, bytes
end

-- The arguments after `expiry` are the values of a GENERAL record without its entries. Those after `quota` may be missing.
-- The table has room for the fields that most records lack: `found`, `meter_list`, `hold_pages`, and those that
-- entries.lua, staged_writes.lua, `meter_of` and `serialize` add.
local function new_record(key, address, name, expiry, window_id, tag, used, previous_used, quota, refunded, previous_refunded,
  denied, meter, holds, previous_denied, shares_end, recovered, previous_recovered)
  -- The additions raise an error for anything but a number.
  local record = {
    key = key, address = address, name = name, expires = expiry * 1000000, entries = NONE,
    window_id = window_id + 0, tag = tag + 0, used = used + 0, previous_used = previous_used + 0, quota = quota + 0,
    refunded = (refunded or 0) + 0, previous_refunded = (previous_refunded or 0) + 0,
    denied = (denied or 0) + 0, previous_denied = (previous_denied or 0) + 0, shares_end = (shares_end or 0) + 0,
    recovered_refunds = (recovered or 0) + 0, previous_recovered_refunds = (previous_recovered or 0) + 0,
  }
  if meter and meter ~= 0 then record.meter_list = meter end
  if holds and holds ~= 0 then record.hold_pages, record.found_holds = holds, holds end
  return record
end

-- An entry of a compact record.
local ENTRY = '>I5I4I4I3'

local function parse_compact(key, address, name, bytes)
  local kind, window_id, tag, quota, _, expiry, _, used, previous_used, first_entry = unpack_bytes(RECORD_HEAD, bytes)
  local record = new_record(key, address, name, expiry, window_id, tag, used, previous_used, quota)
  if kind == COMPACT_BUCKET then
    record.meter_list = {BUCKET, unpack_bytes(LEVEL_FIELDS, bytes, first_entry)}
    first_entry = table.remove(record.meter_list)
  elseif kind ~= COMPACT then
    error('an unknown kind')
  end
  if first_entry > #bytes then return record end

  -- The fast path adds entries at the end of their window, so a few may be out of order.
  local entries, count, is_sorted = edit_entries(record), 0, true
  for at = first_entry, #bytes, ENTRY_BYTES do
    local entry_window_id, region, entry_tag, entry_used = unpack_bytes(ENTRY, bytes, at)
    local entry = {entry_window_id, region, entry_tag, entry_used}
    if count == 0 or compare(entries[count], entry) < 0 then
      count = count + 1
      entries[count] = entry
    else
      merge_entry(record, entry)
      count, is_sorted = #entries, false
    end
  end
  record.compact_entries = is_sorted and sub(bytes, first_entry)
  return record
end

local function parse_general(key, address, name, bytes)
  -- The number of values before and after a record's entries. The offset after the last value is -1.
  local HEAD_VALUES, TAIL_VALUES = 5, 9
  local expiry = unpack_bytes('>I4', bytes, 1 + FRAME_OFFSET + NAME_BYTES)
  local tail_at, window_id, tag, used, previous_used, quota, entries = read_values(bytes, HEAD_VALUES + 1, RECORD_HEAD_BYTES)
  window_id = window_id or 0
  local record = new_record(
    key, address, name, expiry, window_id, tag or 0, used or 0, previous_used or 0, quota or 0,
    select(2, read_values(bytes, TAIL_VALUES, tail_at < 0 and #bytes or tail_at))
  )
  if not entries or entries == 0 then return record end

  local entries_at = read_values(bytes, HEAD_VALUES, RECORD_HEAD_BYTES)
  record.entries, record.packed_entries = entries, sub(bytes, entries_at + 1, tail_at)
  for i = 1, #entries do
    local entry = entries[i]
    window_id = window_id + entry[WINDOW_ID]
    entry[WINDOW_ID], entry[USED] = window_id, entry[USED] + 0
  end
  return record
end

-- Reads a record, or makes an empty one in window `window_id`. `found` is what Redis has, if it is there, and
-- `found_holds` and `found_meter` are parts of that. `expires` is the time that this command needs the record until.
local function read(key, address, window_id)
  local name, bytes = bytes_at(key, address)
  if bytes == '' then return new_record(key, address, name, 0, window_id, present_tag, 0, 0, 0) end
  local is_parsed, record = pcall(string.byte(bytes) == GENERAL and parse_general or parse_compact, key, address, name, bytes)
  if not is_parsed then fail_at(key, 'other content') end
  record.found = bytes
  if record.meter_list then record.found_meter = record.meter_list end
  return record
end

-- The bytes of entries in a compact record; nil if one does not fit that form.
local function pack_compact_entries(entries)
  -- Credits never fit, and come last.
  for i = #entries, 1, -1 do
    local entry = entries[i]
    local has_more = entry[REFUNDED] and max(unpack(entry, REFUNDED)) > 0
    if has_more or entry[USED] > MAX_COMPACT_COUNT or entry[WINDOW_ID] > MAX_COMPACT_WINDOW_ID then return nil end
  end

  local pieces = {}
  for i, entry in ipairs(entries) do pieces[i] = pack(ENTRY, entry[WINDOW_ID], entry[REGION], entry[EPOCH], entry[USED]) end
  return table.concat(pieces)
end

-- The bytes of entries in any other record, whose window ID is `window_id`.
local function pack_entries(entries, window_id)
  local last = window_id
  for i = 1, #entries do
    local entry = entries[i]
    entry[WINDOW_ID], last = entry[WINDOW_ID] - last, entry[WINDOW_ID]
  end
  local bytes = cmsgpack.pack(entries)

  -- Undo the delta encoding, since the entries are still in use.
  for i = 1, #entries do
    window_id = window_id + entries[i][WINDOW_ID]
    entries[i][WINDOW_ID] = window_id
  end
  return bytes
end

-- The bytes of a record as a compact one; nil if it does not fit that form.
local function packed_compact(record, expiry)
  local meter, used, previous_used = record.meter_list, record.used, record.previous_used
  if record.refunded + record.previous_refunded > 0 then return nil end
  if record.denied + record.previous_denied + record.shares_end > 0 then return nil end
  if used > MAX_COMPACT_COUNT or previous_used > MAX_COMPACT_COUNT then return nil end
  if record.window_id > MAX_COMPACT_WINDOW_ID or record.quota > MAX_COMPACT_NUMBER then return nil end
  if meter and (meter[KIND] ~= BUCKET or meter[DEBT]) then return nil end
  local tail = record.entries == NONE and '' or record.compact_entries or pack_compact_entries(record.entries)
  if not tail then return nil end

  if meter then tail = pack(LEVEL_FIELDS, meter[READ_AT], meter[UNIT], meter[LEVEL]) .. tail end
  local kind = meter and COMPACT_BUCKET or COMPACT
  return pack(RECORD_HEAD, kind, record.window_id, record.tag, record.quota, record.name, expiry, #tail, used, previous_used) .. tail
end

-- Appends a list of up to 15 values to `bytes`, at whose end some `zeros` were left out. Returns the same two again.
-- One list is much cheaper to pack than many arguments.
local function pack_trimmed(bytes, zeros, list)
  local length = #list
  local count = length
  while list[count] == 0 do list[count], count = nil, count - 1 end
  if count == 0 then return bytes, zeros + length end
  if zeros > 0 then bytes = bytes .. string.rep('\0', zeros) end
  return bytes .. sub(cmsgpack.pack(list), 2), length - count
end

-- The tail of a GENERAL record up to its meter, as `pack_trimmed` returns it.
local function packed_counts(record)
  if not record.entries[1] then
    return pack_trimmed('', 0, {
      record.window_id, record.tag, record.used, record.previous_used, record.quota, 0,
      record.refunded, record.previous_refunded, record.denied,
    })
  end
  local head = cmsgpack.pack(record.window_id, record.tag, record.used, record.previous_used, record.quota)
  local entries = record.packed_entries or pack_entries(record.entries, record.window_id)
  return pack_trimmed(head .. entries, 0, {record.refunded, record.previous_refunded, record.denied})
end

-- The bytes of a GENERAL record with these packed counts, this meter and these holds.
local function packed_general(record, expiry, tail, zeros, meter, holds)
  if meter or holds or record.previous_denied + record.shares_end > 0 then
    tail = pack_trimmed(tail, zeros, {
      meter or 0, holds or 0, record.previous_denied, record.shares_end,
      holds and record.recovered_refunds or 0, holds and record.previous_recovered_refunds or 0,
    })
  end
  return general_record(record.name, expiry, tail)
end

-- Returns the stored rows of a paged list (lists.lua), assigning the lowest free numbers to changed pages. Adds their
-- bytes to the record's `fields`, and false for each page to delete.
local function stow(record, letter, pages, found)
  local had_fields = found and found[1] and type(found[1][CONTENT]) == 'number'
  local needs_fields = pages and pages[2]
  if pages == found or not had_fields and not needs_fields then return pages end
  record.fields = record.fields or {}
  local fields, stored, is_kept, number = record.fields, {}, {}, 0
  for _, page in ipairs(pages or NONE) do is_kept[page[CONTENT]] = true end
  for _, page in ipairs(had_fields and found or NONE) do
    if not is_kept[page[CONTENT]] then fields[page_field(record.address, letter, page[CONTENT])] = false end
  end
  if not needs_fields then return pages end
  for index, page in ipairs(pages) do
    if type(page[CONTENT]) == 'string' then
      repeat number = number + 1 until not is_kept[number]
      fields[page_field(record.address, letter, number)] = page[CONTENT]
      page = {number, unpack(page, LENGTH)}
    end
    stored[index] = page
  end
  return stored
end

-- Whether a record has nothing worth storing.
local function is_empty(record)
  local meter = record.meter_list
  return record.used == 0 and record.previous_used == 0 and not record.entries[1] and not record.hold_pages
    and not (meter and meter[KIND] == BUCKET and meter[LEVEL] > 0)
end

-- Records that a command is going to put these bytes into a value. Only a new value needs space.
local function grow(key, bytes)
  local value = values[key]
  if value.bytes == '' and bytes ~= '' then value.growth, has_new_caller = (value.growth or 0) + #bytes, true end
end

-- Gives a record its new `bytes`, its `expiry` in seconds, its bytes for the `reply`, and perhaps the `fields` of its
-- changed pages.
local function serialize(record)
  local meter, holds = record.meter_list, stow(record, HOLDS_LETTER, record.hold_pages, record.found_holds)
  local log = meter and meter[KIND] == SLIDING_LOG and meter[LOG_PAGES]
  if log then
    local found = record.found_meter
    meter = {unpack(meter)}
    meter[LOG_PAGES] = stow(record, LOG_LETTER, log, found and found[KIND] == SLIDING_LOG and found[LOG_PAGES])
  end
  local expiry = ceil(record.expires / 1000000)
  if expiry > MAX_COMPACT_NUMBER then expiry = MAX_COMPACT_NUMBER end

  local bytes = not holds and packed_compact(record, expiry)
  local reply = bytes
  if not bytes then
    local counts, zeros = packed_counts(record)
    bytes = packed_general(record, expiry, counts, zeros, meter, holds)
    -- The node needs neither the log nor the holds.
    reply = (holds or log) and packed_general(record, expiry, counts, zeros) or bytes
  end
  record.bytes, record.expiry, record.reply = bytes, expiry, reply
  if not record.found and not is_empty(record) then grow(record.key, bytes) end
end

-- Fails the command if it adds callers that their hashes do not accept.
local function require_space()
  if not has_new_caller then return end
  local refused = ''
  for key, value in next, values do
    if value.growth and not parts().accepts_caller(KEYS[key], value.caller, value.growth) then refused = refused .. value.caller end
  end
  if refused ~= '' then error('NOSPACE' .. refused, 0) end
end

-- Replaces a record in its value, which `write_values` will write.
local function put_bytes(key, name, bytes, expiry)
  local value = values[key]
  local before, after = value.before, value.after
  if value.split_at ~= name then
    local _
    before, _, after = split_value(value.bytes, name)
  end
  local latest = value.expiry or value.stored_expiry
  if expiry > latest then latest = expiry end
  value.split_at, value.expiry = false, latest
  value.bytes = pack(VALUE_HEAD, VALUE_VERSION, latest) .. before .. bytes .. after
end

-- Writes a serialized record's new pages, and puts it into its value if it has changed.
local function put(record)
  local found, fields = record.found, record.fields
  if record.bytes == found and not (fields and next(fields)) then return end
  if not found and (is_empty(record) or record.expires <= now) then return end

  if fields then
    local value = values[record.key]
    for field, bytes in next, fields do
      if bytes then
        redis.call('HSET', KEYS[record.key], field, bytes)
      else
        value.obsolete_pages = value.obsolete_pages or {}
        table.insert(value.obsolete_pages, field)
      end
    end
  end
  put_bytes(record.key, record.name, record.bytes, record.expiry)
end

-- Writes the values that have changed. Their obsolete pages go last, so that a record never names a missing page.
local function write_values()
  for key, value in next, values do
    if value.expiry then write_value(KEYS[key], value.caller, value.bytes, value.stored_expiry, value.expiry) end
    if value.obsolete_pages then
      local reply = redis.pcall('HDEL', KEYS[key], unpack(value.obsolete_pages))
      if type(reply) == 'table' then results.fault = reply end
    end
  end
end

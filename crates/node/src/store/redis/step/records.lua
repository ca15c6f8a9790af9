-- Records: how they are read and written. ../record.rs reads the same bytes.
--
-- A record is a sequence of values in MessagePack. A missing list is a 0, and zeros at the end are left out:
--   RECORD_VERSION, expiry in seconds, label, epoch tag, used, previous used, quantity, entries, refunded,
--   previous refunded, refused, account, meter, holds
-- Later fields go to the end, where this script ignores them.
-- Account, meter and holds stay lists here, since most commands do not look into them. Their files describe them.
--
-- An entry is a list with these places, also without zeros at its end. It needs no conversion but that of its label,
-- which is stored as the difference to the entry before. The first one has the difference to the record's label.
local LABEL, REGION, EPOCH, USED, REFUNDED, REFUSED, AT, GIVEN, RECEIVED, REST = 1, 2, 3, 4, 5, 6, 7, 8, 9, 10
-- Every meter begins with its kind, and with when it was last read. A bucket's meter also has a level.
local KIND, READ_AT, UNIT, LEVEL, DEBT = 1, 2, 3, 4, 5

-- Ends the script, since a key holds something else than a record.
local function fail_at(key, what)
  error('TIDEGATE record ' .. KEYS[key] .. ' has ' .. what, 0)
end

-- Parses a record; nil if it has another version. The arithmetic raises an error at anything but a number.
local function parse(value)
  local version, expiry, label, tag, used, previous_used, quantity, entries, refunded, previous_refunded, refused,
    account, meter, holds = cmsgpack.unpack(value)
  if version ~= RECORD_VERSION then return nil end
  if not entries or entries == 0 then entries = {} end
  local last = label
  for i = 1, #entries do
    local entry = entries[i]
    last = last + entry[LABEL]
    entry[LABEL], entry[USED] = last, entry[USED] + 0
  end
  return {
    found = value, expiry = expiry + 0, expires = expiry * 1000000, label = (label or 0) + 0, tag = (tag or 0) + 0, entries = entries,
    used = (used or 0) + 0, refunded = (refunded or 0) + 0, refused = (refused or 0) + 0,
    previous_used = (previous_used or 0) + 0, previous_refunded = (previous_refunded or 0) + 0,
    quantity = quantity or 0,
    account_list = account ~= 0 and account, meter_list = meter ~= 0 and meter, hold_list = holds ~= 0 and holds,
  }
end

-- Reads a caller's record, or makes an empty one in window `label`. `found` has its bytes in Redis, if it is there.
-- `expiry` is as stored, and `expires` the time that this command needs the record until.
local function read(key, caller, label)
  local value = redis.call('HGET', KEYS[key], caller)
  if value then
    local is_parsed, record = pcall(parse, value)
    if not is_parsed then fail_at(key, 'other content') elseif not record then fail_at(key, 'another version') end
    record.caller = caller
    if record.expires > now then return record end
  end
  return {
    caller = caller, expiry = 0, expires = 0, label = label, tag = present_tag, entries = {}, used = 0, refunded = 0,
    refused = 0, previous_used = 0, previous_refunded = 0, quantity = 0,
  }
end

local function seconds_of(micros)
  return math.ceil(micros / 1000000)
end

-- The bytes of a record. With `for_reply` they lack its meter and its holds, which may be long.
local function packed(r, for_reply)
  local entries, last = r.entries, r.label
  for i = 1, #entries do
    local entry = entries[i]
    entry[LABEL], last = entry[LABEL] - last, entry[LABEL]
  end
  local meter, holds = r.meter_list, r.hold_list
  if for_reply then meter, holds = meter and meter[KIND] == RENEWAL and meter, nil end
  local fields = {
    RECORD_VERSION, seconds_of(r.expires), r.label, r.tag, r.used, r.previous_used, r.quantity,
    entries[1] and entries or 0, r.refunded, r.previous_refunded, r.refused,
    r.account_list or 0, meter or 0, holds or 0,
  }
  local count = #fields
  while count > 2 and fields[count] == 0 do count = count - 1 end
  local value = cmsgpack.pack(unpack(fields, 1, count))
  -- The step goes on with the entries, so they get their whole labels back.
  last = r.label
  for i = 1, #entries do
    last = last + entries[i][LABEL]
    entries[i][LABEL] = last
  end
  return value
end

-- Whether a record has nothing that is worth a key.
local function is_empty(r)
  local account, meter = r.account_list, r.meter_list
  -- An account without transfers is two zeros.
  return r.used == 0 and r.previous_used == 0 and not r.entries[1] and not r.hold_list
    and not (account and #account > 2) and not (meter and meter[KIND] == BUCKET and meter[LEVEL] > 0)
end

-- Writes a record if its bytes have changed. `usual` is the time that its operation alone needs it until.
local function write(key, r, value, usual)
  if value == r.found or not r.found and (is_empty(r) or r.expires <= now) then return end
  redis.call('HSET', KEYS[key], r.caller, value)
  has_written = true
  local expiry = seconds_of(r.expires)
  if expiry > r.expiry then keep_part(KEYS[key], expiry, seconds_of(usual)) end
end

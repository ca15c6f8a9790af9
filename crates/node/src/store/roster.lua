-- Changes the marker by compare-and-set, and reads records by pages.
--
-- KEYS  the marker
-- ARGV  'change', the marker as the caller has read it, the new marker, and a deadline in µs by the server's clock,
--       since the change may depend on the time; or
--       'page', a cursor (0: the first), a pattern for the keys of records, and how many keys to examine
-- reply 1 if the marker was as the caller had read it, else 0; or
--       {the next cursor, and of each record: its key and its value}
if ARGV[1] == 'change' then
  local time = redis.call('TIME')
  if tonumber(time[1]) * 1000000 + tonumber(time[2]) > tonumber(ARGV[4]) then return 0 end
  if redis.call('GET', KEYS[1]) ~= ARGV[2] then return 0 end
  redis.call('SET', KEYS[1], ARGV[3])
  return 1
end

-- redis/step/records.lua describes a record.
local RECORD_VERSION, METER, HOLDS, SLIDING_LOG = 7, 13, 14, 2
-- A longer record is shortened, in bytes: holds and logs could make a page longer than a node accepts.
local SHORT = 1024

-- Keeps the hold that ends first, and the latest use of a log.
local function shortened(value)
  local fields = {cmsgpack.unpack(value)}
  local meter, holds = fields[METER], fields[HOLDS]
  if type(holds) == 'table' then fields[HOLDS] = {unpack(holds, 1, 6)} end
  if type(meter) == 'table' and meter[1] == SLIDING_LOG and meter[3] then
    fields[METER] = {meter[1], meter[2], meter[#meter - 1], meter[#meter]}
  end
  return cmsgpack.pack(unpack(fields))
end

local found = redis.call('SCAN', ARGV[2], 'MATCH', ARGV[3], 'COUNT', ARGV[4])
local reply = {found[1]}
for _, name in ipairs(found[2]) do
  -- Other keys may hold anything.
  local value = redis.pcall('GET', name)
  local is_record = type(value) == 'string' and string.byte(value) == RECORD_VERSION
  if is_record and #value > SHORT then is_record, value = pcall(shortened, value) end
  if is_record then
    reply[#reply + 1] = name
    reply[#reply + 1] = value
  end
end
return reply

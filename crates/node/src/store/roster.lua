-- Changes the marker by compare-and-set, and lists all records under rights.
--
-- KEYS  the marker
-- ARGV  'change', the marker as the caller has read it, the new marker, and a deadline in µs by the server's clock,
--       since the change may depend on the time; or
--       'page', a cursor (0: the first), and a pattern for the keys of records
-- reply 1 if the marker was as the caller had read it, else 0; or
--       {the next cursor, and of each record: key, limit, label (the window), used, refunded, how many numbers follow,
--       and the transfers sent and received: how many of each, then their regions and amounts}
if ARGV[1] == 'change' then
  local time = redis.call('TIME')
  if tonumber(time[1]) * 1000000 + tonumber(time[2]) > tonumber(ARGV[4]) then return 0 end
  if redis.call('GET', KEYS[1]) ~= ARGV[2] then return 0 end
  redis.call('SET', KEYS[1], ARGV[3])
  return 1
end

local found = redis.call('SCAN', ARGV[2], 'MATCH', ARGV[3], 'COUNT', 250)
local reply = {found[1]}
for _, name in ipairs(found[2]) do
  -- Other keys may hold anything.
  local value = redis.pcall('GET', name)
  local version = type(value) == 'string' and string.byte(value)
  if version == 2 or version == 5 then
    local fine, n = pcall(function() return {cmsgpack.unpack(value)} end)
    if fine and type(n[8]) == 'number' then
      local more = {}
      -- A mark of renewal and holds may follow the transfers.
      local received = 9 + 2 * n[8]
      for i = 8, math.min(received + 2 * (tonumber(n[received]) or 0), #n) do
        if type(n[i]) == 'number' then more[#more + 1] = n[i] end
      end
      for _, part in ipairs({name, n[7], n[2], n[3], n[4], #more}) do reply[#reply + 1] = part end
      for _, number in ipairs(more) do reply[#reply + 1] = number end
    end
  end
end
return reply

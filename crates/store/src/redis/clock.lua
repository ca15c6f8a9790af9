-- The server's clock, in microseconds since 1970. Every script begins with this file.
--
-- Some hosted services forbid TIME in scripts. There the node adds a last key whose name ends with `clock`. That key
-- expires at a fixed instant, so its time to live shows the server's clock in milliseconds.
local now
if string.sub(KEYS[#KEYS], -5) == 'clock' then
  local YEAR_2109 = 4398046511104
  local left = redis.call('PTTL', KEYS[#KEYS])
  -- Migrating a key preserves its TTL rather than its absolute expiry, so reset it occasionally.
  if left < 0 or left % 128 == 0 then
    local reply = redis.pcall('SET', KEYS[#KEYS], '', 'PXAT', '4398046511104')
    if left < 0 and reply.err then return reply end
    left = redis.call('PTTL', KEYS[#KEYS])
  end
  now = (YEAR_2109 - left) * 1000
else
  local time = redis.call('TIME')
  now = time[1] * 1000000 + time[2]
end

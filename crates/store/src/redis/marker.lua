-- Reads the whole marker (see step/epoch.lua). Returns its named fields, and the time of the newest write or 0.
local function read_marker()
  local fields, named, last_write = redis.pcall('HGETALL', KEYS[1]), {}, 0
  -- The step reports a key of another type.
  if fields.err and not string.find(fields.err, '^WRONGTYPE') then error(fields.err, 0) end
  for i = 1, #fields, 2 do
    local name, value = fields[i], fields[i + 1]
    if #name == NODE_BYTES and #value == CALLS_BYTES then
      last_write = math.max(last_write, (struct.unpack('>d', value, 9)))
    else
      named[name] = value
    end
  end
  return named, last_write
end

-- Shared helpers for the hashes that hold records. See step/parts.lua.

-- The number of a hash, as its list has it. It ends the hash's name, in 12 hex digits.
local function number_of_part(hash)
  return string.format('%d', tonumber(string.sub(hash, -12, -7), 16) * 16777216 + tonumber(string.sub(hash, -6), 16))
end

-- Returns a record's expiry in Unix seconds, or nil if the value is not a record of this version.
local function expiry_of(value)
  local kind = #value > 5 and string.byte(value)
  if kind == COMPACT or kind == COMPACT_BUCKET or kind == ANNOTATION then
    return (struct.unpack('>I4', value, 2))
  end
  local is_parsed, _, version, seconds = pcall(cmsgpack.unpack_limit, value, 2)
  return is_parsed and version == RECORD_VERSION and type(seconds) == 'number' and seconds or nil
end

-- Deletes the expired records among some fields of a hash, as HSCAN returns them.
local function purge(hash, fields)
  local expired = {}
  for i = 1, #fields, 2 do
    local expiry = fields[i] ~= '' and expiry_of(fields[i + 1])
    if #fields[i] > CALLER_BYTES then
      -- A page of holds or of a log lives as long as its record.
      local record = redis.call('HGET', hash, string.sub(fields[i], 1, CALLER_BYTES))
      expiry = not record and 0 or expiry_of(record)
    end
    if expiry and expiry * 1000000 <= now then expired[#expired + 1] = fields[i] end
  end
  -- A server that rejects writes can still be read.
  if expired[1] then redis.pcall('HDEL', hash, unpack(expired)) end
end

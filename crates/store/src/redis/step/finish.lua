-- Ends a call. The marker is written last of all, and counts the calls of each node that have written.
if new_marker then
  local reply = redis.pcall('DEL', KEYS[1])
  if type(reply) == 'table' then
    if writes == 0 then return reply end
    results.fault = reply
  end
  redis.call('HSET', KEYS[1], unpack(new_marker))
end

local has_written = writes > 0
if has_written then
  redis.call('HSET', KEYS[1], node, pack('>dd', calls + 1, now))
elseif ARGV[5] then
  -- A full server rejects the heartbeat but still serves reads. A replica must make the node reconnect.
  local result = redis.pcall('HSET', KEYS[1], node, pack('>dd', calls + 1, now))
  has_written = type(result) == 'number'
  if not has_written and string.find(result.err, 'READONLY') then return result end
end
if has_written and calls == 0 then
  -- On its first write, a node removes the counters of long-inactive nodes. If that fails, the next node does it.
  local fields = redis.pcall('HGETALL', KEYS[1])
  for i = 1, #fields, 2 do
    local is_node = #fields[i] == NODE_BYTES and #fields[i + 1] == CALLS_BYTES
    if is_node and unpack_bytes('>d', fields[i + 1], 9) + CALL_RETENTION < now then redis.pcall('HDEL', KEYS[1], fields[i]) end
  end
end

results[1], results[2], results[3] = has_written and calls + 1 or 0, now, epoch
local fault = results.fault
if fault then results[#results + 1], results.fault = type(fault) == 'table' and fault.err or tostring(fault), nil end
return cmsgpack.pack(results)

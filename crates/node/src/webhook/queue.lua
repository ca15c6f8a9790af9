-- The queue of one sender of webhooks. ARGV[1] names the operation. All times are milliseconds by this server's clock.
--
-- `waiting` and `failed` are streams whose entries have the fields id, headers, body and fingerprint, in this order.
-- `ids` has the fingerprints that were taken, sorted by time. `reasons` lists why the newest deliveries have failed.
-- `state` has the bytes of both streams, and the lease and the attempts of the first waiting delivery.
local waiting, failed, ids, state, reasons = unpack(KEYS)

-- All nodes are one consumer. Its pending entry is the first in the queue, and the lease says which node has it.
local GROUP, CONSUMER = 'tidegate', 'first'
local REASONS_MAX = 10
-- One call moves this many entries at most, and ends after this many bytes, so that no check waits long.
local BATCH, BATCH_BYTES = 20, 1048576
local DROPS_MAX = 2000
local removed_bytes = 0

local clock = redis.call('TIME')
local now = clock[1] * 1000 + math.floor(clock[2] / 1000)

local function number(field)
  return tonumber(redis.call('HGET', state, field)) or 0
end

local function first(stream)
  return redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
end

local function age(position)
  return math.max(0, now - string.match(position, '%d+'))
end

local function append(stream, fields)
  if stream == waiting and redis.call('EXISTS', waiting) == 0 then
    redis.call('XGROUP', 'CREATE', waiting, GROUP, '0', 'MKSTREAM')
  end
  redis.call('XADD', stream, '*', unpack(fields))
  redis.call('HINCRBY', state, 'bytes', #fields[4] + #fields[6])
end

-- Removes the first entry of a stream.
local function remove(stream, entry)
  redis.call('XDEL', stream, entry[1])
  local bytes = #entry[2][4] + #entry[2][6]
  redis.call('HINCRBY', state, 'bytes', -bytes)
  removed_bytes = removed_bytes + bytes
  if stream == waiting then
    redis.call('XACK', waiting, GROUP, entry[1])
    redis.call('HDEL', state, 'attempts', 'rejections', 'error')
  elseif redis.call('XLEN', failed) == 0 then
    redis.call('DEL', reasons)
  end
end

-- Deletes the first entry of a stream without delivering it. Its sender may post it again.
local function drop(stream, entry)
  remove(stream, entry)
  redis.call('ZREM', ids, entry[2][8])
end

local function fail(entry, reason)
  remove(waiting, entry)
  append(failed, entry[2])
  redis.call('LPUSH', reasons, cjson.encode({ id = entry[2][2], reason = reason, at_ms = now }))
  redis.call('LTRIM', reasons, 0, REASONS_MAX - 1)
end

local operations = {}

-- Takes a delivery once. Returns the result, and how many older deliveries were dropped for it.
function operations.add(id, headers, body, fingerprint, remember, ids_max, queue_max, bytes_max, drops_oldest)
  local taken_at = redis.call('ZSCORE', ids, fingerprint)
  if taken_at and now - taken_at < tonumber(remember) then
    return { 'repeated', 0 }
  end
  if #headers + #body > tonumber(bytes_max) then
    return { 'full', 0 }
  end
  -- An operator may have deleted entries by hand.
  if number('bytes') ~= 0 and redis.call('XLEN', waiting) + redis.call('XLEN', failed) == 0 then
    redis.call('HSET', state, 'bytes', 0)
  end
  local dropped = 0
  while redis.call('XLEN', waiting) + redis.call('XLEN', failed) >= tonumber(queue_max)
    or number('bytes') + #headers + #body > tonumber(bytes_max) do
    local stream = redis.call('XLEN', failed) > 0 and failed or waiting
    local oldest = drops_oldest == '1' and dropped < DROPS_MAX and first(stream)
    if not oldest then
      return { 'full', dropped }
    end
    drop(stream, oldest)
    dropped = dropped + 1
  end
  -- A server without memory refuses a script's first write only. So the id is never taken without its delivery.
  append(waiting, { 'id', id, 'headers', headers, 'body', body, 'fingerprint', fingerprint })
  redis.call('ZADD', ids, now, fingerprint)
  local expired = redis.call('ZCOUNT', ids, '-inf', now - remember)
  local excess = math.min(BATCH, math.max(expired, redis.call('ZCARD', ids) - ids_max))
  if excess > 0 then
    redis.call('ZREMRANGEBYRANK', ids, 0, excess - 1)
  end
  return { 'queued', dropped }
end

-- Leases the first delivery to a node. Returns how long to wait, how many deliveries were too old, and the delivery.
function operations.claim(node, lease, age_max)
  if redis.call('XLEN', waiting) == 0 then
    return { lease, 0, false }
  end
  local owner, left = redis.call('HGET', state, 'owner'), number('until') - now
  if left > 0 and owner ~= node then
    return { left, 0, false }
  end
  for expired = 0, BATCH - 1 do
    local function read(from)
      local streams = redis.call('XREADGROUP', 'GROUP', GROUP, CONSUMER, 'COUNT', 1, 'STREAMS', waiting, from)
      return streams and streams[1][2][1]
    end
    local entry = read('0') or read('>')
    if not entry or removed_bytes >= BATCH_BYTES then
      return { entry and 0 or lease, expired, false }
    end
    if not entry[2] then
      -- An operator has deleted it by hand.
      redis.call('XACK', waiting, GROUP, entry[1])
      redis.call('HDEL', state, 'attempts', 'rejections', 'error')
      return { 0, expired, false }
    end
    if age(entry[1]) <= tonumber(age_max) then
      redis.call('HSET', state, 'owner', node, 'until', now + lease)
      local fields = entry[2]
      return { 0, expired, { entry[1], fields[2], fields[4], fields[6], number('attempts'), number('rejections') } }
    end
    fail(entry, 'it has waited longer than webhook.age_max')
  end
  return { 0, BATCH, false }
end

-- Ends a node's lease with the result of its attempt. The next attempt is after `pause`. It may be repeated.
function operations.finish(node, position, result, reason, pause)
  -- A server without memory allows this write, and then all others. Otherwise a full queue could never be emptied.
  redis.call('HDEL', state, 'none')
  local entry, is_owner = first(waiting), redis.call('HGET', state, 'owner') == node
  if entry and entry[1] == position then
    if result == 'delivered' then
      remove(waiting, entry)
    elseif is_owner and result == 'failed' then
      fail(entry, reason)
    elseif is_owner and result ~= 'limited' then
      redis.call('HINCRBY', state, 'attempts', 1)
      redis.call('HINCRBY', state, 'rejections', result == 'rejected' and 1 or 0)
      redis.call('HSET', state, 'error', reason)
    end
  end
  if is_owner then
    redis.call('HSET', state, 'owner', '', 'until', now + pause)
  end
  return 0
end

-- Puts failed deliveries at the end of the queue again, or discards them. Returns how many.
function operations.release_failed(most, retries)
  for released = 0, math.min(BATCH, most) - 1 do
    local entry = first(failed)
    if not entry or removed_bytes >= BATCH_BYTES then
      return released
    end
    if retries == '1' then
      remove(failed, entry)
      append(waiting, entry[2])
    else
      drop(failed, entry)
    end
  end
  return math.min(BATCH, most)
end

function operations.status()
  -- The first entry is the pending one. This finds its time without a copy of its body.
  local oldest = redis.call('XLEN', waiting) > 0 and redis.call('XPENDING', waiting, GROUP)[2]
  return {
    redis.call('XLEN', waiting),
    redis.call('XLEN', failed),
    number('bytes'),
    oldest and age(oldest) or 0,
    redis.call('HGET', state, 'error'),
    redis.call('LRANGE', reasons, 0, -1),
    string.find(redis.call('INFO', 'persistence'), 'aof_enabled:1', 1, true) and 1 or 0,
  }
end

return operations[ARGV[1]](unpack(ARGV, 2))

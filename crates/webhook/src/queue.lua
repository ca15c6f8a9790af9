-- One webhook sender's queue. ARGV[1] names the operation. Times are in milliseconds on this server's clock.
--
-- `waiting` and `failed` are streams with the fields id, headers, body and fingerprint, in that order.
-- `ids` holds accepted fingerprints, sorted by time. `reasons` lists the latest failures.
-- `due` holds each waiting delivery's position, sorted by next attempt or lease expiry.
-- `progress` holds a JSON record per leased position: its last owner, attempts and rejections.
-- `state` has these fields:
--   bytes    the total size of both streams
--   error    why the last attempt failed; absent after a success
--   until    no attempt starts before this time
--   owner    if ordered, the node that leases the whole queue up to `until`
--   suspect  if ordered, a head delivery that keeps failing; the next attempt probes with another
--   oldest   the first position in `waiting` when a status last read it
local waiting, failed, ids, state, reasons, due, progress = unpack(KEYS)

local MAX_REASONS = 10
-- Bounds the entries and bytes moved per call, so that the script does not delay checks.
local BATCH, BATCH_BYTES = 20, 1048576
local MAX_DROPS = 2000
local removed_bytes = 0

-- clock.lua has read the time in microseconds.
local now = math.floor(now / 1000)

local function number(field)
  return tonumber(redis.call('HGET', state, field)) or 0
end

local function first(stream)
  return redis.call('XRANGE', stream, '-', '+', 'COUNT', 1)[1]
end

local function find(position)
  return redis.call('XRANGE', waiting, position, position)[1]
end

local function arrival(position)
  return tonumber(string.match(position, '%d+'))
end

local function age(position)
  return math.max(0, now - arrival(position))
end

-- When out of memory, Redis still permits this write, and then any later one in the script. Without it, a full queue
-- could never drain.
local function allow_writes()
  redis.call('HDEL', state, 'none')
end

local function read_record(position)
  local json = redis.call('HGET', progress, position)
  if not json then return { attempts = 0, rejections = 0 } end
  local is_parsed, record = pcall(cjson.decode, json)
  if is_parsed and type(record) == 'table' and tonumber(record.attempts) and tonumber(record.rejections) then return record end
  -- An error does not undo this write, which the queue's status shows.
  local reason = progress .. ' has an unreadable field ' .. position
  redis.call('HSET', state, 'error', reason)
  error('TIDEGATE record ' .. reason, 0)
end

local function write_record(position, record)
  redis.call('HSET', progress, position, cjson.encode(record))
end

local function forget(position)
  redis.call('ZREM', due, position)
  redis.call('HDEL', progress, position)
  if redis.call('HGET', state, 'suspect') == position then
    redis.call('HDEL', state, 'suspect')
  end
end

-- An entry of another format may lack any field, and must still move between the streams whole.
local function size_of(fields)
  return #(fields[4] or '') + #(fields[6] or '')
end

local function append(stream, fields)
  local position = redis.call('XADD', stream, '*', unpack(fields))
  if stream == waiting then
    redis.call('ZADD', due, now, position)
  end
  redis.call('HINCRBY', state, 'bytes', size_of(fields))
end

-- Removes an entry of a stream.
local function remove(stream, entry)
  redis.call('XDEL', stream, entry[1])
  local bytes = size_of(entry[2])
  redis.call('HINCRBY', state, 'bytes', 0 - bytes)
  removed_bytes = removed_bytes + bytes
  if stream == waiting then
    forget(entry[1])
  elseif redis.call('XLEN', failed) == 0 then
    redis.call('DEL', reasons)
  end
end

-- Deletes the first entry of a stream without delivering it. Its sender may post it again.
local function drop(stream, entry)
  remove(stream, entry)
  redis.call('ZREM', ids, entry[2][8] or '')
end

local function fail(entry, reason)
  remove(waiting, entry)
  append(failed, entry[2])
  redis.call('LPUSH', reasons, cjson.encode({ id = entry[2][2], reason = reason, at_ms = now }))
  redis.call('LTRIM', reasons, 0, MAX_REASONS - 1)
end

local operations = {}

-- Queues a delivery unless it is a duplicate. Returns the result and the number of older deliveries dropped.
function operations.add(id, headers, body, fingerprint, remember, max_ids, max_queue_length, max_bytes, drops_oldest)
  local taken_at = redis.call('ZSCORE', ids, fingerprint)
  if taken_at and now - taken_at < tonumber(remember) then
    return { 'repeated', 0 }
  end
  if #headers + #body > tonumber(max_bytes) then
    return { 'full', 0 }
  end
  -- An operator may have deleted entries by hand.
  if number('bytes') ~= 0 and redis.call('XLEN', waiting) + redis.call('XLEN', failed) == 0 then
    redis.call('HSET', state, 'bytes', 0)
  end
  local dropped = 0
  while redis.call('XLEN', waiting) + redis.call('XLEN', failed) >= tonumber(max_queue_length)
    or number('bytes') + #headers + #body > tonumber(max_bytes) do
    local stream = redis.call('XLEN', failed) > 0 and failed or waiting
    local oldest = drops_oldest == '1' and dropped < MAX_DROPS and first(stream)
    if not oldest then
      return { 'full', dropped }
    end
    drop(stream, oldest)
    dropped = dropped + 1
  end
  -- When out of memory, Redis rejects only a script's first write, so an ID is never recorded without its delivery.
  append(waiting, { 'id', id, 'headers', headers, 'body', body, 'fingerprint', fingerprint })
  redis.call('ZADD', ids, now, fingerprint)
  local expired = redis.call('ZCOUNT', ids, '-inf', now - remember)
  local excess = math.min(BATCH, math.max(expired, redis.call('ZCARD', ids) - max_ids))
  if excess > 0 then
    redis.call('ZREMRANGEBYRANK', ids, 0, excess - 1)
  end
  return { 'queued', dropped }
end

-- Returns the position for the next attempt, and the time until it is due. No position means the first delivery.
local function choose(is_ordered)
  local soonest = redis.call('ZRANGE', due, 0, 1, 'WITHSCORES')
  if not is_ordered then
    return soonest[1], tonumber(soonest[2] or now) - now
  end
  local suspect = redis.call('HGET', state, 'suspect')
  if not suspect then
    return nil, 0
  end
  return soonest[1] == suspect and soonest[3] or soonest[1], 0
end

-- Leases a delivery to a node. Returns how long to wait, how many deliveries were too old, and the delivery.
function operations.claim(node, lease, max_age, ordered)
  local owner, left = redis.call('HGET', state, 'owner'), number('until') - now
  if left > 0 and owner ~= node then
    return { left, 0, false }
  end
  allow_writes()
  local expired = 0
  for _ = 1, BATCH do
    if redis.call('XLEN', waiting) == 0 then
      redis.call('DEL', due, progress)
      redis.call('HDEL', state, 'error', 'suspect')
      return { lease, expired, false }
    end
    local position, wait = choose(ordered == '1')
    if wait > 0 or removed_bytes >= BATCH_BYTES then
      return { math.max(0, wait), expired, false }
    end
    local entry = position and find(position) or not position and first(waiting)
    if not entry then
      -- An operator has deleted it by hand.
      forget(position)
    elseif age(entry[1]) > tonumber(max_age) then
      fail(entry, 'it has waited longer than webhook.max_age')
      expired = expired + 1
    else
      if ordered == '1' then
        redis.call('HSET', state, 'owner', node, 'until', now + lease)
      else
        redis.call('ZADD', due, now + lease, entry[1])
      end
      local record, fields = read_record(entry[1]), entry[2]
      record.owner = node
      write_record(entry[1], record)
      return { 0, expired, { entry[1], fields, record.attempts } }
    end
  end
  return { 0, expired, false }
end

local function note_success(entry)
  remove(waiting, entry)
  local suspect = redis.call('HGET', state, 'suspect')
  if suspect then
    -- The probe has shown that the receiver works. The suspect gets one last attempt, in case an outage has just ended.
    local record = read_record(suspect)
    record.overtaken = true
    write_record(suspect, record)
  end
  redis.call('HDEL', state, 'error', 'suspect')
end

-- Records a failed attempt. Returns whether the delivery has failed permanently.
local function note_failure(entry, record, result, reason, max_attempts, is_ordered)
  -- An outage and a bad delivery cause the same errors. Blame the delivery only if it has failed before and the
  -- receiver just accepted another. Even that could be a partial outage, so do it only if it blocks others.
  local is_at_fault = result == 'rejected'
    or (is_ordered and result == 'error' and record.attempts > 0 and redis.call('HEXISTS', state, 'error') == 0)
  redis.call('HSET', state, 'error', reason)
  record.owner, record.attempts = nil, record.attempts + 1
  if is_at_fault then
    record.rejections = record.rejections + 1
    if record.overtaken or record.rejections >= max_attempts then
      fail(entry, reason)
      return true
    end
  end
  write_record(entry[1], record)
  return false
end

-- Ends a node's lease and records the result. This delivery is retried after `pause`, and others resume after
-- `queue_pause`. Returns 1 if the delivery has failed permanently. Idempotent.
function operations.finish(node, position, result, reason, pause, queue_pause, max_attempts, ordered)
  allow_writes()
  local record, resume, has_failed = read_record(position), now + queue_pause, false
  local is_owner, entry = record.owner == node, result ~= 'limited' and find(position)
  if is_owner and result == 'limited' then
    -- Nothing was sent, so it stays ahead of later deliveries.
    redis.call('ZADD', due, arrival(position), position)
  elseif entry and result == 'delivered' then
    note_success(entry)
  elseif entry and is_owner then
    local suspect = redis.call('HGET', state, 'suspect')
    local is_probe = ordered == '1' and suspect and suspect ~= position
    redis.call('HDEL', state, 'suspect')
    -- The next probe takes another delivery, since this one may be bad too.
    redis.call('ZADD', due, is_probe and now or now + pause, position)
    has_failed = note_failure(entry, record, result, reason, tonumber(max_attempts), ordered == '1')
    if is_probe then
      resume = math.max(resume, tonumber(redis.call('ZSCORE', due, suspect) or 0))
    elseif ordered == '1' and not has_failed then
      if result == 'error' and record.attempts >= tonumber(max_attempts) and redis.call('XLEN', waiting) > 1 then
        -- Probe immediately. If an outage ended between the attempt and the probe, the order would be broken.
        redis.call('HSET', state, 'suspect', position)
      else
        resume = math.max(resume, now + pause)
      end
    end
  end
  if redis.call('HGET', state, 'owner') == node then
    redis.call('HSET', state, 'owner', '', 'until', resume)
  elseif ordered ~= '1' and resume > math.max(now, number('until')) then
    redis.call('HSET', state, 'until', resume)
  end
  return has_failed and 1 or 0
end

-- Requeues or discards failed deliveries, and returns their number.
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

-- Every node asks for this once a second, and reading an entry copies its whole body, so the position is remembered.
local function oldest_position()
  local known = redis.call('HGET', state, 'oldest')
  -- The sizes differ if an operator has deleted entries by hand.
  if known and redis.call('ZSCORE', due, known) and redis.call('ZCARD', due) == redis.call('XLEN', waiting) then
    return known
  end
  local entry = first(waiting)
  if entry then
    -- The status must not fail on a server that refuses writes.
    redis.pcall('HSET', state, 'oldest', entry[1])
  end
  return entry and entry[1]
end

function operations.status()
  -- Many hosted services forbid INFO in scripts.
  local persistence = redis.pcall('INFO', 'persistence')
  local oldest = oldest_position()
  return {
    redis.call('XLEN', waiting),
    redis.call('XLEN', failed),
    number('bytes'),
    oldest and age(oldest) or 0,
    redis.call('HGET', state, 'error'),
    redis.call('LRANGE', reasons, 0, -1),
    type(persistence) == 'string' and tonumber(string.match(persistence, 'aof_enabled:(%d)') or '') or false,
  }
end

return operations[ARGV[1]](unpack(ARGV, 2))

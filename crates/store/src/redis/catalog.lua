-- A region's catalog: annotations, rankings, events and nodes. See ../catalog/mod.rs.
-- ARGV[2] names the operation, and KEYS[1] is the shard's marker. Time arguments are in milliseconds.
--
-- Annotations are stored and purged like values. Each has a kind, an expiry in seconds, and a payload.
-- A ranking is a sorted set with negated scores, so that the highest comes first.
-- The queue is a sorted set of events, scored by due time.
--#include clock.lua
--#include claim.lua
local max, floor, ceil = math.max, math.floor, math.ceil
--#include value.lua
--#include part.lua
--#include step/parts.lua

local ANNOTATION_HEAD, ANNOTATION_START = '>BI4', 6
local now_ms, operations = floor(now / 1000), {}

local function whole(number) return string.format('%.0f', number) end

-- Stands for an annotation of another version, or in a key of another type: UNREADABLE in ../catalog/mod.rs.
local UNREADABLE = '\255'

-- The bytes of a stored annotation; false if it has expired.
local function bytes_of(value)
  if not value then return false end
  if #value < ANNOTATION_START or string.byte(value) ~= ANNOTATION then return UNREADABLE end
  return expiry_of(value) * 1000 > now_ms and string.sub(value, ANNOTATION_START)
end

-- Reads an annotation as it is stored. A key of another type must not fail the other annotations of a call.
local function read_stored(hash, caller)
  local found = redis.pcall('HGET', hash, caller)
  if type(found) ~= 'table' then return found end
  if not string.find(found.err, '^WRONGTYPE') then error(found.err, 0) end
  return UNREADABLE
end

-- Compare-and-swap. Returns the stored bytes if they differ from `replaces`, or cannot be read. A new annotation is
-- dropped if its hash would exceed the `allowance`.
local function write_annotation(expiries, hash, caller, ttl, bytes, replaces, allowance)
  local found = read_stored(hash, caller)
  local stored = bytes_of(found) or ''
  if stored ~= replaces or stored == UNREADABLE then return stored end
  if allowance and not found and not has_space(hash, caller, ANNOTATION_START + #bytes, allowance) then return end

  local stored_expiry = found and expiry_of(found) or 0
  local expiry = max(ceil((now_ms + ttl) / 1000), stored_expiry)
  redis.call('HSET', hash, caller, struct.pack(ANNOTATION_HEAD, ANNOTATION, expiry) .. bytes)
  local period = ceil(expiry / PERIOD_SECONDS)
  if period > ceil(stored_expiry / PERIOD_SECONDS) then keep_part(hash, caller, period * PERIOD_SECONDS, nil, expiries) end
end

-- Each annotation is five values in MessagePack: caller, TTL, bytes, the bytes it replaces, and the allowance. KEYS[2] is
-- the list of expiries, and each annotation's hash is the next key.
function operations.write_annotations(stream)
  local offset, conflicts = 0, {}
  while offset >= 0 do
    local caller, ttl, bytes, replaces, allowance
    offset, caller, ttl, bytes, replaces, allowance = cmsgpack.unpack_limit(stream, 5, offset)
    local index = #conflicts + 1
    conflicts[index] = write_annotation(KEYS[2], KEYS[2 + index], caller, ttl, bytes, replaces, allowance) or false
  end
  return conflicts
end

function operations.read_annotations(...)
  local annotations = {}
  for i, caller in ipairs({...}) do annotations[i] = bytes_of(read_stored(KEYS[1 + i], caller)) end
  return annotations
end

-- Reads `count` hashes, the first from `cursor` on, until it has seen `wanted` annotations. Returns {how many hashes it
-- has finished, the cursor in the next one, {caller and bytes of each annotation with the lower-case text}}.
function operations.find_annotations(count, cursor, wanted, text)
  local annotations, finished, left = {}, 0, tonumber(wanted)
  while finished < tonumber(count) and left > 0 do
    local found = redis.pcall('HSCAN', KEYS[2 + finished], cursor, 'COUNT', 64)
    -- A key of another type must not hide the other hashes. Reads and writes of its callers report it.
    if found.err and not string.find(found.err, '^WRONGTYPE') then return found end
    local fields, known = found[2] or {}, #annotations
    for i = 1, #fields, 2 do
      local value = fields[i + 1]
      local bytes = (text == '' or string.find(string.lower(value), text, ANNOTATION_START, true))
        and #fields[i] == CALLER_BYTES and bytes_of(value)
      if bytes then
        local last = #annotations
        annotations[last + 1], annotations[last + 2] = fields[i], bytes
      end
    end
    -- An export matches every live annotation, so any omitted field other than the header has expired.
    if text == '' and #annotations - known + 2 < #fields then purge(KEYS[2 + finished], fields) end
    cursor, left = found[1] or '0', left - #fields / 2
    if cursor == '0' then finished = finished + 1 end
  end
  return {finished, cursor, annotations}
end

-- The remaining arguments are pairs of negated score and caller.
function operations.rank(adds, ttl, ...)
  local ranking = KEYS[2]
  if adds == '1' then
    local scores = {...}
    for i = 1, #scores, 2 do redis.call('ZADD', ranking, 'INCR', scores[i], scores[i + 1]) end
  else
    redis.call('ZADD', ranking, ...)
  end
  redis.call('EXPIRE', ranking, whole(ceil(ttl / 1000)))
  local beyond = redis.call('ZRANGEBYSCORE', ranking, '-inf', '+inf', 'LIMIT', MAX_RANKED, MAX_RANKED)
  if beyond[1] then redis.call('ZREM', ranking, unpack(beyond)) end
  return redis.call('ZRANGEBYSCORE', ranking, '-inf', '+inf', 'WITHSCORES', 'LIMIT', MAX_RANKED - 1, 1)[2] or '0'
end

function operations.read_ranking(count)
  return redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', '+inf', 'WITHSCORES', 'LIMIT', 0, count)
end

-- Each event is three arguments: its ID, how long that is remembered, and its bytes. KEYS[3] is the list of expiries,
-- and the hash of each event's mark is the next key.
function operations.raise_events(...)
  local queue, events = KEYS[2], {...}
  local headroom = MAX_EVENTS - redis.call('ZCARD', queue)
  for i = 1, #events / 3 do
    local marks, id, remember, bytes = KEYS[3 + i], unpack(events, 3 * i - 2, 3 * i)
    if not bytes_of(read_stored(marks, id)) then
      if headroom <= 0 then return i - 1 end
      headroom = headroom - redis.call('ZADD', queue, whole(now_ms), bytes)
      write_annotation(KEYS[3], marks, id, remember, '-', '')
      -- Expire the queue in case no node ever delivers the events.
      redis.call('EXPIRE', queue, QUEUE_SECONDS)
    end
  end
  return #events / 3
end

function operations.lease_events(count, ttl)
  local due = redis.call('ZRANGEBYSCORE', KEYS[2], '-inf', whole(now_ms), 'LIMIT', 0, count)
  for _, event in ipairs(due) do redis.call('ZADD', KEYS[2], whole(now_ms + ttl), event) end
  return {due, redis.call('ZCARD', KEYS[2])}
end

function operations.finish_event(event, retry)
  if retry then return redis.call('ZADD', KEYS[2], 'XX', whole(now_ms + retry), event) end
  return redis.call('ZREM', KEYS[2], event)
end

-- Run-time overrides are one hash, with a field for each page. Their digests share one field, so polling is one read.
local DIGEST_BYTES = 8

-- Also returns whether they are unreadable. Without digests, pages that exist must not pass for empty ones, so each gets
-- UNKNOWN_DIGEST (../catalog/mod.rs).
local function read_digests(pages)
  local digests = redis.call('HGET', KEYS[2], 'digests')
  if digests and #digests == pages * DIGEST_BYTES then return digests, false end
  return string.rep(string.char(redis.call('EXISTS', KEYS[2]) * 255), pages * DIGEST_BYTES), digests ~= false
end

function operations.override_digests(pages)
  return (read_digests(pages))
end

-- Returns the digests before a page's, its own, and those after it.
local function split_digests(pages, index)
  local digests, start = read_digests(pages), index * DIGEST_BYTES
  local finish = start + DIGEST_BYTES
  return string.sub(digests, 1, start), string.sub(digests, start + 1, finish), string.sub(digests, finish + 1)
end

function operations.override_page(pages, index)
  local _, digest = split_digests(pages, index)
  return {digest, redis.call('HGET', KEYS[2], index) or ''}
end

function operations.swap_override_page(pages, index, expected, digest, bytes)
  if select(2, read_digests(pages)) then return redis.error_reply('TIDEGATE record has an unreadable field "digests"') end
  local before, stored, after = split_digests(pages, index)
  if stored ~= expected then return 0 end
  -- A block is how operators stop the flood that has filled Redis, and the pages are bounded. When out of memory, Redis
  -- still permits a deletion, and then any later write in the script.
  redis.call('HDEL', KEYS[2], 'none')
  redis.call('HSET', KEYS[2], index, bytes, 'digests', before .. digest .. after)
  return 1
end

-- The list of nodes is a sorted set of addresses and names, by the time at which each entry expires.
function operations.announce_node(address, ttl, count)
  local nodes = KEYS[2]
  local expired = redis.call('ZRANGEBYSCORE', nodes, '-inf', whole(now_ms), 'LIMIT', 0, count)
  if expired[1] then redis.call('ZREM', nodes, unpack(expired)) end
  redis.call('ZADD', nodes, whole(now_ms + ttl), address)
  -- A TTL of 0 only removes this entry.
  if ttl ~= '0' then redis.call('EXPIRE', nodes, whole(ceil(ttl / 1000))) end
  return redis.call('ZRANGEBYSCORE', nodes, '(' .. whole(now_ms), '+inf', 'LIMIT', 0, count)
end

return operations[ARGV[2]](unpack(ARGV, 3))

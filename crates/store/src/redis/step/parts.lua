-- Parts: the hashes that hold values. Each policy's callers are spread over 4,096 parts, which take less memory than
-- individual keys, and which anti-entropy can enumerate without SCAN.
--
-- Each field maps a caller's fingerprint to a value with its own expiry. The field '' is a header: {hash expiry in
-- seconds, purge cursor, padding}. A hash lives at least until the end of the period in which a value expires, so writes
-- that stay within that period can skip the header.
--
-- KEYS[2] is a sorted set of all hash numbers, from which anti-entropy removes expired ones. If Redis evicts it, a hash
-- is listed again on its next new caller or no-op merge. Other regions' anti-entropy sends such a merge for every
-- record.
--
-- The hashes of protected groups and of annotations have no TTL, so that `volatile` eviction policies spare them. A
-- second sorted set has their numbers by expiry, and the nodes delete them (../space.rs).

local function list_part(hash, list)
  local number = number_of_part(hash)
  -- The records are already written, so this must not fail the command. Anti-entropy reports a corrupt list.
  redis.pcall('ZADD', list, number, number)
end

-- Keeps a hash alive until a caller's `expiry`, and adds it to `list` if given. With `expiries`, the hash is listed there
-- instead of getting a TTL.
local function keep_part(hash, caller, expiry, list, expiries)
  -- Jitter keeps a window's hashes from all expiring at once.
  local SPREAD_SECONDS, LONG_SECONDS = 60, 600
  -- A write examines four values on average, so at most a quarter of a growing hash has expired.
  local PURGE_ONE_IN, PURGE_COUNT = 8, 32
  -- Redis searches a hash of short fields linearly. One long field makes it a hashtable, whatever its size.
  local PADDING_BYTES = 256

  local seconds, lives_until, cursor = floor(now / 1000000), read_header(hash)
  -- The life of a short window's hash is soon extended, so its new callers need not pay for this.
  if list and (expiry > lives_until or expiry > seconds + LONG_SECONDS) then list_part(hash, list) end

  -- A byte of the fingerprint serves as a random number.
  local is_purging = lives_until > 0 and (string.byte(caller) + seconds) % PURGE_ONE_IN == 0
  if expiry <= lives_until and not is_purging then return end
  if is_purging then
    local found = redis.call('HSCAN', hash, cursor, 'COUNT', PURGE_COUNT)
    cursor = found[1]
    purge(hash, found[2])
  end
  if expiry > lives_until then
    local number = number_of_part(hash)
    lives_until = expiry + number % SPREAD_SECONDS
    if expiries then
      redis.call('PERSIST', hash)
      redis.call('ZADD', expiries, lives_until, number)
    else
      redis.call('EXPIRE', hash, string.format('%d', lives_until - seconds))
    end
  end
  redis.call('HSET', hash, '', cmsgpack.pack(lives_until, cursor) .. string.rep(' ', PADDING_BYTES))
end

-- Whether a hash stays within `max_bytes` with a new caller, whose value has this `size`.
local function has_space(hash, caller, size, max_bytes)
  local fields = redis.call('HLEN', hash)
  if fields == 0 or HASH_OVERHEAD + fields * (size + FIELD_OVERHEAD) <= max_bytes then return true end
  -- Only new callers purge a hash, so a full one would stay full.
  keep_part(hash, caller, 0)
  return false
end

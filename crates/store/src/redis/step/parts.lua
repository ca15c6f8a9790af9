-- Parts: the hashes that hold records. Each limit's callers are spread over 32,768 parts. Small hashes take a third of
-- the memory of individual keys, and anti-entropy can enumerate them without SCAN.
--
-- Each field maps a caller's fingerprint to a record with its own expiry. The field '' is a header: {hash expiry, next
-- purge time, purge cursor}, with times in seconds. A hash lives at least until the end of the period in which a record
-- expires, so writes that stay within that period can skip the header.
--
-- KEYS[2] is a sorted set of all hash numbers, from which anti-entropy removes expired ones. If Redis evicts it, a hash
-- is listed again on its next new caller or no-op merge. Other regions' anti-entropy sends such a merge for every
-- record.

local function list_part(hash, list)
  local number = number_of_part(hash)
  -- The records are already written, so this must not fail the command. Anti-entropy reports a corrupt list.
  redis.pcall('ZADD', list, number, number)
end

-- Whether a hash belongs to `LimitId::AD_HOC` or `LimitId::AD_HOC_BAN`.
local function is_ad_hoc(hash)
  return string.sub(hash, -12, -5) == '7fffff80'
end

local NO_SPACE = 'request limits have filled their share of Redis: raise `maxmemory`, or move them to the policy file'

-- Whether a hash accepts a new caller. Ad hoc limits leave the last quarter of `maxmemory` to configured ones, and are
-- bounded even on a server that does not report one.
local is_memory_low
local function accepts_caller(hash, caller)
  if not is_ad_hoc(hash) then return true end
  local MAX_FIELDS, PURGE_ONE_IN = 128, 16
  if is_memory_low == nil then
    local _, info = pcall(redis.call, 'INFO', 'memory')
    local used, limit = string.match(tostring(info), 'used_memory:(%d+).-\nmaxmemory:([1-9]%d*)')
    is_memory_low = used ~= nil and tonumber(used) > 0.75 * tonumber(limit)
  end
  if not is_memory_low and redis.call('HLEN', hash) < MAX_FIELDS then return true end

  -- Only writes purge otherwise, so a full hash would stay full.
  if (string.byte(caller) + floor(now / 1000000)) % PURGE_ONE_IN == 0 then
    purge(hash, redis.call('HSCAN', hash, '0', 'COUNT', MAX_FIELDS)[2])
  end
  return false
end

-- Keeps a hash alive until a caller's `expiry`, and adds it to `list` if given. `base_expiry` is the typical expiry for
-- the limit.
local function keep_part(hash, caller, expiry, base_expiry, list)
  -- Jitter keeps a window's hashes from all expiring at once. Purges are at least PURGE_SECONDS apart.
  local SPREAD_SECONDS, PURGE_SECONDS, LONG_SECONDS = 60, 30, 600
  local MAX_COMPACT, STEP = 512, 64
  local header, seconds = redis.call('HGET', hash, ''), floor(now / 1000000)
  local is_parsed, lives_until, purge_at, cursor = pcall(cmsgpack.unpack, header)
  if not is_parsed or type(cursor) ~= 'string' then lives_until, purge_at, cursor = 0, nil, '0' end
  -- The life of a short window's hash is soon extended, so its new callers need not pay for this.
  if list and (expiry > lives_until or expiry > seconds + LONG_SECONDS) then list_part(hash, list) end
  local is_due = purge_at and purge_at <= seconds
  if is_due then
    -- All of a limit's hashes become due when a window ends, and purging them together would stall the server for
    -- seconds. Writes therefore purge probabilistically, using a fingerprint byte for randomness, and examine four
    -- records on average. HSCAN returns a compact hash all at once, and others incrementally.
    local records = math.min(redis.call('HLEN', hash), cursor == '0' and MAX_COMPACT or STEP)
    is_due = (string.byte(caller) + seconds) % ceil(records / 4) == 0
  end
  if expiry <= lives_until and not is_due then return end
  if is_due then
    local found = redis.call('HSCAN', hash, cursor, 'COUNT', STEP)
    cursor = found[1]
    purge(hash, found[2])
  end
  -- A record is examined about once in its life. One that lives unusually long must not delay the others' deletion.
  if not purge_at or is_due and cursor == '0' then purge_at = max(base_expiry, seconds + PURGE_SECONDS) end
  if expiry > lives_until then
    lives_until = expiry + number_of_part(hash) % SPREAD_SECONDS
    redis.call('EXPIRE', hash, string.format('%d', lives_until - seconds))
  end
  redis.call('HSET', hash, '', cmsgpack.pack(lives_until, purge_at, cursor))
end

-- Writes a record. `stored_expiry` is 0 if it is new, and `base_expiry` is the expiry that the operation alone
-- requires.
local function write_record(hash, caller, value, stored_expiry, expiry, base_expiry)
  redis.call('HSET', hash, caller, value)
  has_written = true
  if expiry == stored_expiry then return end
  local period = ceil(expiry / PERIOD_SECONDS)
  if period > ceil(stored_expiry / PERIOD_SECONDS) then
    -- Ad hoc limits mix windows in one hash, and a long one must not delay the purging of the others.
    keep_part(hash, caller, period * PERIOD_SECONDS, is_ad_hoc(hash) and 0 or base_expiry, KEYS[2])
  end
end

-- Parts: the hashes that hold the records. A limit's callers are divided into 32,768 parts. Redis stores such small
-- hashes in a third of the memory of single keys, and a sweep can name them without SCAN.
--
-- A field is a caller's fingerprint, and its value a record with its own expiry. The field '' is the hash's header:
-- {when the hash expires, when its expired records are next deleted, the cursor of that deletion}, in seconds.
-- A hash lives at least to the end of the period in which a record expires. So a write that moves a record's expiry
-- within its period need not look at the header.
-- KEYS[2] is a sorted set of the numbers of all hashes. The sweep removes those that have expired.
-- Redis may evict that list. A hash then enters it again with a new caller, or with a merge that adds no use: other
-- regions' sweeps make one for each record.

local function list_part(hash, list)
  local number = number_of_part(hash)
  -- Records are written already, so this must not fail the command. The sweep reports a list that is none.
  redis.pcall('ZADD', list, number, number)
end

-- Whether a hash belongs to `LimitId::AD_HOC` or `LimitId::AD_HOC_BAN`.
local function is_ad_hoc(hash)
  return string.sub(hash, -12, -5) == '7fffff80'
end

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

-- Keeps a hash until a caller's `expiry`. A usual record of its limit would expire at `base_expiry`. The hash enters `list`,
-- if given.
local function keep_part(hash, caller, expiry, base_expiry, list)
  -- The spread keeps all hashes of a window from expiring at once. Two deletions are PURGE_SECONDS apart at least.
  local SPREAD_SECONDS, PURGE_SECONDS, LONG_SECONDS = 60, 30, 600
  local MAX_COMPACT, STEP = 512, 64
  local header, seconds = redis.call('HGET', hash, ''), floor(now / 1000000)
  local is_parsed, lives_until, purge_at, cursor = pcall(cmsgpack.unpack, header)
  if not is_parsed or type(cursor) ~= 'string' then lives_until, purge_at, cursor = 0, nil, '0' end
  -- The life of a short window's hash is soon extended, so its new callers need not pay for this.
  if list and (expiry > lives_until or expiry > seconds + LONG_SECONDS) then list_part(hash, list) end
  local is_due = purge_at and purge_at <= seconds
  if is_due then
    -- All hashes of a limit become due when a window ends, and purging them at once would stall the server for seconds.
    -- So a write purges only by chance, and examines four records on average (amortisation). A fingerprint's byte is
    -- random. HSCAN returns a compact hash whole, and any other in steps.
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

-- Writes a record whose expiry was `stored_expiry`, or 0 if it is new. Its operation alone needs it until `base_expiry`.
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

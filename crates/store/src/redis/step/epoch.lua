-- The epoch. A new one begins when the bucket's records may be incomplete.
--
-- The marker is a hash. ../marker.rs describes its fields `marker` and `regions`, and `before` is the previous run_id.
-- `claim` names the region and cluster secret that the shard belongs to (../claim.rs).
-- Each node has a field with how many of its calls have written in this epoch, and when the last one did.
local marker = redis.pcall('HGET', KEYS[1], 'marker')
if marker and marker.err then
  if not string.find(marker.err, '^WRONGTYPE') then return marker end
  marker = 'another type'
end
local own_calls = marker and marker ~= 'another type' and redis.call('HGET', KEYS[1], node)
local epoch, calls = newest_epoch, own_calls and unpack_bytes('>d', own_calls) or 0
-- Set if an epoch begins: the named fields of the new marker.
local new_marker

-- Nearly always the marker is as the node expects it, and need not be parsed.
if not marker or sub(marker, 1, #expected_start) ~= expected_start or calls < answered_calls then
  local run_id, recovery_started, weights
  run_id, epoch, recovery_started, weights = string.match(marker or '', '^3 (%x+) (%d+) (%d+) %d+ (%d+ %d+)$')
  if marker and not epoch then
    local problem = string.find(marker, '^2 %x+ %d+ ')
      and ' was written by an older version of Tidegate: set another `store.namespace`'
      or ' was not written by Tidegate: remove it'
    return redis.error_reply('TIDEGATE marker ' .. KEYS[1] .. problem)
  end
  epoch = epoch and tonumber(epoch)

  -- The fast path can skip this: a node learns an epoch only from a shard whose claim it has accepted.
  if marker then
    local stored_claim = redis.call('HGET', KEYS[1], 'claim') or ''
    if stored_claim ~= claim then return redis.error_reply('WRONGSTORE ' .. claim .. '/' .. stored_claim) end
  elseif may_claim == 0 then
    return redis.error_reply('WRONGSTORE ' .. claim)
  end

  -- If connections survive a failover, some nodes send the previous run_id until their next probe. They must not start
  -- further epochs.
  local STALE_FOR = 2000000
  local before = redis.call('HGET', KEYS[1], 'before') or '0'
  local is_stale = known_run_id == before and epoch and math.abs(now - epoch) < STALE_FOR
  local is_other_server = known_run_id ~= '' and known_run_id ~= run_id and not is_stale
  -- This reveals a loss where there is no run_id, as behind a proxy. ../ledger.rs has the node's half.
  local has_lost_calls = epoch == newest_epoch and calls < answered_calls

  if not epoch or epoch < newest_epoch or is_other_server or has_lost_calls then
    -- A server that was wiped has lost its epochs: they may be ahead of the clock.
    epoch, calls = max(max(epoch or 0, newest_epoch) + EPOCHS_APART, now), 0
    if is_other_server then run_id, before = known_run_id, run_id or '0' end

    -- `ShardState::begin_epoch`: the weights outlive epochs, and an unfinished recovery leaves gaps before the last write.
    local old, last_write = read_marker()
    if recovery_started ~= '0' then last_write = 0 end
    marker = string.format('3 %s %d %d %d %s', run_id or '0', epoch, now, last_write, weights or '0 0')
    new_marker = {'marker', marker, 'claim', claim, 'before', before, 'regions', weights and old.regions or ''}
  end
end

-- The epoch as entries name it: `EpochTag::of`.
local present_tag = math.fmod(epoch, 4294967295) + 1

-- Whether this call has written a record, which a replica may lose.
local has_written = false

-- The part of the marker that only `strict` limits need, parsed on first use.
local shard

-- `ShardState::access`. `config` is the version of the weights that the node knows.
local function access_of(config, window_start)
  if not shard then
    local started, stored_config, proposed_from = string.match(marker, '^3 %x+ %d+ (%d+) %d+ (%d+) (%d+)$')
    local elapsed = now - started
    shard = {
      is_recovering = started ~= '0' and elapsed >= 0 and elapsed < RECOVERY_TIMEOUT,
      config = stored_config + 0,
      proposed_from = proposed_from + 0,
    }
  end
  if shard.is_recovering then return RECOVERING end
  local is_stale = config < shard.config and (config + 1 < shard.config or window_start >= shard.proposed_from)
  return is_stale and STALE_WEIGHTS or OPEN
end

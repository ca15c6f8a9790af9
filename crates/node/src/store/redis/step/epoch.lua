-- The epoch. A new one begins when the bucket's records may be incomplete.
--
-- The marker is a hash. Its field `marker` has the text of marker.rs, and `before` the previous replication ID.
-- Each node has a field {how many of its calls have written in this epoch, when the last one did}.
local found = redis.pcall('HMGET', KEYS[1], 'marker', node, 'before')
if found.err and not string.find(found.err, '^WRONGTYPE') then return found end
local marker, calls = found[1] or found.err, found[2] and cmsgpack.unpack(found[2]) or 0
local history, epoch, opens, whole, config, from, members, facts
if marker then
  local text = '^2 (%x+) (%d+) (%d+) ([01]) (%d+) (%d+)( [%d ]*)|[^|]*|(.*)$'
  history, epoch, opens, whole, config, from, members, facts = string.match(marker, text)
  if not epoch then
    return redis.error_reply('TIDEGATE marker ' .. KEYS[1] .. ' was not written by Tidegate: remove it')
  end
  epoch = tonumber(epoch)
end

-- After a promotion, some nodes send the previous ID until their next probe. They must not begin further epochs.
local STALE_FOR = 10000000
local is_stale = known_history == found[3] and epoch and now - epoch < STALE_FOR
local is_other_server = known_history ~= '' and known_history ~= history and not is_stale
-- This shows a loss where there is no ID, as behind a proxy. ../ledger.rs has the node's half.
local has_lost_calls = epoch == newest_epoch and calls < answered_calls
local begun = not epoch or epoch < newest_epoch or is_other_server or has_lost_calls
local history_before = found[3] or '0'
if begun then
  -- A server that was wiped has lost its epochs: they may be ahead of the clock.
  epoch = max(max(epoch or 0, newest_epoch) + EPOCHS_APART, now)
  if is_other_server then history, history_before = known_history, history or '0' end
  opens, whole, members, calls = '0', '0', ' ', 0
end

-- The epoch as entries name it: `EpochTag::of`.
local present_tag = math.fmod(epoch, 4294967295) + 1

-- Whether this call has written a record, which a replica may lose.
local has_written = false

-- Deletes the counts of nodes that have not written for a long time.
local function forget_departed_nodes()
  local fields = redis.call('HGETALL', KEYS[1])
  for i = 1, #fields, 2 do
    if fields[i] ~= 'marker' and fields[i] ~= 'before' then
      local _, last_write = cmsgpack.unpack(fields[i + 1])
      if last_write + CALLS_KEPT < now then redis.call('HDEL', KEYS[1], fields[i]) end
    end
  end
end

-- Ends the script with a reply. It writes the marker last, when nothing can fail any more.
local function finish(numbers, records)
  if begun then
    -- Facts that outlive epochs are kept.
    local head = string.format('2 %s %.0f 0 0 %s %s', history or '0', epoch, config or '0', from or '0')
    redis.call('DEL', KEYS[1])
    redis.call('HSET', KEYS[1], 'marker', head .. ' |0 - - - -|' .. (facts or '- -'), 'before', history_before)
  end
  if has_written then
    redis.call('HSET', KEYS[1], node, cmsgpack.pack(calls + 1, now))
    if calls == 0 then forget_departed_nodes() end
  end
  return cmsgpack.pack(has_written and calls + 1 or 0, numbers, records)
end

-- The epoch. A new one begins when the bucket's records may be incomplete.
--
-- The marker is a hash. Its field `marker` has the text of marker.rs, and `before` the previous replication ID.
-- Each node has a field with how many of its calls have written in this epoch, and when the last one did.
local marker = redis.pcall('HGET', KEYS[1], 'marker')
if marker and marker.err then
  if not string.find(marker.err, '^WRONGTYPE') then return marker end
  marker = 'another type'
end
local own_calls = marker and marker ~= 'another type' and redis.call('HGET', KEYS[1], node)
local epoch, calls = newest_epoch, own_calls and unpack_bytes('>d', own_calls) or 0
-- Set if an epoch begins: the field `before` of its marker.
local history_before

-- Nearly always the marker is as the node expects it, and need not be parsed.
if not marker or sub(marker, 1, #expected_start) ~= expected_start or calls < answered_calls then
  local history, config, facts
  history, epoch, config, facts = string.match(marker or '', '^2 (%x+) (%d+) %d+ [01] (%d+ %d+) [%d ]*|[^|]*|(.*)$')
  if marker and not epoch then
    return redis.error_reply('TIDEGATE marker ' .. KEYS[1] .. ' was not written by Tidegate: remove it')
  end
  epoch = epoch and tonumber(epoch)
  local before = redis.call('HGET', KEYS[1], 'before') or '0'
  -- After a promotion, some nodes send the previous ID until their next probe. They must not begin further epochs.
  local STALE_FOR = 10000000
  local is_stale = known_history == before and epoch and now - epoch < STALE_FOR
  local is_other_server = known_history ~= '' and known_history ~= history and not is_stale
  -- This shows a loss where there is no ID, as behind a proxy. ../ledger.rs has the node's half.
  local has_lost_calls = epoch == newest_epoch and calls < answered_calls
  if not epoch or epoch < newest_epoch or is_other_server or has_lost_calls then
    -- A server that was wiped has lost its epochs: they may be ahead of the clock.
    epoch, calls = max(max(epoch or 0, newest_epoch) + EPOCHS_APART, now), 0
    if is_other_server then history, before = known_history, history or '0' end
    -- The configuration of regions and other facts outlive epochs.
    marker = string.format('2 %s %d 0 0 %s |0 - - - -|%s', history or '0', epoch, config or '0 0', facts or '- -')
    history_before = before
  end
end

-- The epoch as entries name it: `EpochTag::of`.
local present_tag = math.fmod(epoch, 4294967295) + 1

-- Whether this call has written a record, which a replica may lose.
local has_written = false

-- The fields of the marker that rights need, once they are read.
local roster

-- Whether a session may spend rights in a window that begins at `starts`, if use counts from `counts_from` on:
-- `RightsRequest::access`. `claimed` is the configuration of regions that the node has.
local function access_of(session, made_for, claimed, starts, counts_from)
  if not roster then
    local opens, whole, config, from, members = string.match(marker, '^2 %x+ %d+ (%d+) ([01]) (%d+) (%d+)( [%d ]*)|')
    roster = {opens = opens + 0, is_whole = whole == '1', config = config + 0, from = from + 0, members = members}
  end
  if roster.member ~= session and string.find(roster.members, string.format(' %d ', session), 1, true) then
    roster.member = session
  end
  local is_current = claimed >= roster.config or starts < roster.from and claimed + 1 >= roster.config
  if made_for ~= epoch or not is_current or roster.member ~= session then return NOT_ADMITTED end
  return (roster.is_whole or roster.opens > 0 and counts_from >= roster.opens - 1) and OPEN or CLOSED
end

-- The epoch. If the marker is missing or has another replication ID than the caller, the server is queried. If the
-- marker does not have the server's ID, the records may be incomplete, and a new epoch begins. marker.rs has its text.
local marker = redis.pcall('GET', KEYS[1])
if type(marker) == 'table' then
  if not string.find(marker.err, '^WRONGTYPE') then return marker end
  marker = 'another type'
end
local history, epoch, opens, whole, config, from, members, facts
if marker then
  local text = '^2 (%x+) (%d+) (%d+) ([01]) (%d+) (%d+)( [%d ]*)|[^|]*|(.*)$'
  history, epoch, opens, whole, config, from, members, facts = string.match(marker, text)
  if not epoch then
    return redis.error_reply('TIDEGATE marker ' .. KEYS[1] .. ' was not written by Tidegate: remove it')
  end
  epoch = tonumber(epoch)
end
local begun = false
if history ~= known_history then
  local truth = string.match(redis.call('INFO', 'replication'), 'master_replid:(%x+)')
  if not truth then return redis.error_reply('TIDEGATE INFO replication has no master_replid') end
  if history ~= truth then
    -- A server that was wiped has lost its epochs: they may be ahead of the clock.
    epoch = max(max(epoch or 0, newest_epoch) + EPOCHS_APART, now)
    history, opens, whole, members, begun = truth, '0', '0', ' ', true
  end
end

-- The epoch as entries name it: `EpochTag::of`.
local present_tag = math.fmod(epoch, 4294967295) + 1

-- Writes the marker of an epoch that begins, once nothing can fail any more. Facts that outlive epochs are kept.
local function begin()
  if not begun then return end
  local head = string.format('2 %s %.0f 0 0 %s %s', history, epoch, config or '0', from or '0')
  redis.call('SET', KEYS[1], head .. ' |0 - - - -|' .. (facts or '- -'))
end

-- Shard maintenance operations. ARGV[2] names the operation, and KEYS[1] is the shard's marker.
-- They are scripts rather than plain commands because proxies route a script by its first key.
-- See step/parts.lua for the hashes of values, and step/epoch.lua for the marker.
--#include clock.lua
--#include claim.lua
--#include value.lua
--#include part.lua
--#include pages.lua
--#include marker.lua
local marker, operations = KEYS[1], {}

-- Returns the claim in KEYS[2], the marker of another namespace: '' if that has no valid one, and nil if it is missing.
function operations.read_claim()
  local claim = redis.pcall('HGET', KEYS[2], 'claim')
  return type(claim) == 'string' and claim or redis.call('EXISTS', KEYS[2]) == 1 and ''
end

function operations.read_marker()
  local fields, last_write = read_marker()
  return {fields.marker or '', fields.regions or '', now, last_write}
end

function operations.read_history()
  return read_marker().history or ''
end

-- Changes the marker by compare-and-set, and returns 1 or 0.
function operations.change_marker(old_text, old_regions, text, regions)
  local fields = read_marker()
  if fields.marker ~= old_text or (fields.regions or '') ~= old_regions then return 0 end
  redis.call('HSET', marker, 'marker', text, 'regions', regions)
  return 1
end

-- Returns the numbers of up to `count` hashes from `first` to `last`. KEYS[2] is their list.
function operations.list_parts(first, last, count)
  return redis.call('ZRANGEBYSCORE', KEYS[2], first, last, 'LIMIT', 0, count)
end

-- Returns those of some ascending groups that are in the list of hashes, KEYS[2]. A group has `parts` numbers there.
function operations.find_groups(parts, ...)
  local found, listed = {}, -1
  for _, text in ipairs({...}) do
    local group = tonumber(text)
    -- One look-up skips all groups before the next listed one.
    if group > listed then
      local number = redis.call('ZRANGEBYSCORE', KEYS[2], string.format('%.0f', group * parts), '+inf', 'LIMIT', 0, 1)[1]
      listed = number and math.floor(number / parts) or math.huge
    end
    if group == listed then found[#found + 1] = group end
  end
  return found
end

-- Summarizes the tail of a GENERAL record to keep the reply small. Pages are replaced by the earliest-expiring holds, and by the age and
-- amount of a log's latest entry.
-- `needs_windows` adds one open hold from each remaining window, so that an export can tell whether a window is final.
local function shortened(hash, address, value, needs_windows)
  local METER, HOLDS, HOLDS_SHOWN = 10, 11, 16
  local function bytes_of(letter, page)
    local content = page[CONTENT]
    return type(content) == 'string' and content or redis.call('HGET', hash, page_field(address, letter, content))
  end
  local fields = {cmsgpack.unpack(value)}
  local meter, holds = fields[METER], fields[HOLDS]
  local log = type(meter) == 'table' and meter[1] == SLIDING_LOG and meter[LOG_PAGES]
  if not log and not holds then return value end
  if type(holds) == 'table' then
    local shown, windows = '', {}
    for page = 1, needs_windows and #holds or 1 do
      local bytes = bytes_of(HOLDS_LETTER, holds[page])
      for at = 1, #bytes, HOLD_BYTES do
        local _, _, _, window, _, on_expiry = struct.unpack(HOLD_FIELDS, bytes, at)
        local is_first_open = on_expiry ~= EXPIRY_LAPSED and not windows[window]
        if #shown < HOLDS_SHOWN * HOLD_BYTES or needs_windows and is_first_open then
          shown = shown .. string.sub(bytes, at, at + HOLD_BYTES - 1)
          windows[window] = windows[window] or is_first_open
        end
      end
    end
    fields[HOLDS] = {struct.unpack(string.rep(HOLD_FIELDS, #shown / HOLD_BYTES), shown)}
    -- Drop the offset that struct.unpack appends.
    table.remove(fields[HOLDS])
  end
  if log then fields[METER] = {SLIDING_LOG, meter[2]} end
  if log and log[1] then
    local bytes = bytes_of(LOG_LETTER, log[#log])
    local time, amount = struct.unpack(USAGE_FIELDS, bytes, #bytes - USAGE_BYTES + 1)
    fields[METER] = {SLIDING_LOG, meter[2], meter[2] + meter[LOG_SHIFT] - time, amount}
  end
  return cmsgpack.pack(unpack(fields))
end

-- Returns a value's live records, or only those of `limit`, and how many records they count as. If some cannot be read,
-- a stray byte follows the others, which the node reports.
local function records_of(hash, caller, value, limit, needs_windows)
  if #value < FIRST_RECORD or string.byte(value) ~= VALUE_VERSION then return '?', 1 end
  local records, damage, weight, at = '', '', 0, FIRST_RECORD
  while at + RECORD_HEAD_BYTES <= #value + 1 do
    local name, expiry, length = struct.unpack(FRAME, value, at + FRAME_OFFSET)
    local tail_at = at + RECORD_HEAD_BYTES
    if tail_at + length > #value + 1 then break end
    local is_wanted = expiry * 1000000 > now and (not limit or math.floor(name / 65536) == limit)
    if is_wanted and string.byte(value, at) == GENERAL then
      local address = caller .. struct.pack('>I6', name)
      local is_sound, tail = pcall(shortened, hash, address, string.sub(value, tail_at, tail_at + length - 1), needs_windows)
      if is_sound then records = records .. general_record(name, expiry, tail) else damage = '?' end
    elseif is_wanted then
      records = records .. string.sub(value, at, tail_at + length - 1)
    end
    at, weight = tail_at + length, weight + (is_wanted and 1 or 0)
  end
  if at <= #value then damage = '?' end
  -- A record with many transfers counts as several, which bounds the size of the reply.
  return records .. damage, weight + math.floor(#records / 1024)
end

-- Appends the callers and records among a hash's `fields` to `reply`, each after `hash_index`, and deletes the expired
-- values. Returns how many records they count as.
local function append_records(reply, hash_index, hash, fields, limit, needs_windows)
  local total_weight, may_have_expired = 0, false
  for i = 1, #fields, 2 do
    local caller, value, weight = fields[i], fields[i + 1], 1
    -- The other fields are the header, and pages of holds and logs.
    local is_value = #caller == CALLER_BYTES
    local is_live = is_value and (expiry_of(value) or math.huge) * 1000000 > now
    may_have_expired = may_have_expired or caller ~= '' and not is_live

    if is_live then
      local records, count = records_of(hash, caller, value, limit, needs_windows)
      if records ~= '' then
        local last = #reply
        reply[last + 1], reply[last + 2], reply[last + 3], weight = hash_index, caller, records, count
      end
    end
    total_weight = total_weight + weight
  end

  -- After a flood of callers has left, too few writes may come to purge its values.
  if may_have_expired then purge(hash, fields) end
  return total_weight
end

-- Reads the hashes from KEYS[3] on, the first from `cursor` on, until it has seen `wanted` records. Returns {how many
-- hashes it has finished, the cursor in the next one, and for each caller: its hash from 0 on, itself and its records}.
-- `are_listed` is '1' if the hashes are from the list. Missing ones then leave it. `limit` may select one of their group.
function operations.read_parts(count, cursor, wanted, are_listed, limit)
  local reply, finished, left = {0, 0}, 0, tonumber(wanted)
  while finished < tonumber(count) and left > 0 do
    local hash = KEYS[3 + finished]
    local found = redis.pcall('HSCAN', hash, cursor, 'COUNT', 64)
    -- A key that holds something else must not stop anti-entropy.
    if found.err and not string.find(found.err, '^WRONGTYPE') then return found end

    local fields = found[2] or {}
    local hash_index = finished
    cursor = found[1] or '0'
    if cursor == '0' then finished = finished + 1 end

    if found.err then
      -- It hides all its callers, so the entry names none.
      local last = #reply
      reply[last + 1], reply[last + 2], reply[last + 3] = hash_index, '', '?'
    elseif fields[1] then
      left = left - append_records(reply, hash_index, hash, fields, limit and tonumber(limit), are_listed ~= '1')
    elseif are_listed == '1' and redis.call('EXISTS', hash) == 0 then
      -- An empty page alone does not prove that the hash has expired.
      redis.pcall('ZREM', KEYS[2], number_of_part(hash))
    end
  end
  reply[1], reply[2] = finished, cursor
  return reply
end

-- Returns what the node lacks of each list of check IDs: the length that it may keep, and the rest. For each list, it
-- sends the length and the last ID of its copy. Fails if the step cannot write the lists.
function operations.read_check_ids(stem, ...)
  -- The marker is a hash, so this shows the permission without writing.
  local refusal = redis.call('HLEN', marker) > 0 and redis.pcall('APPEND', marker, '')
  if refusal and not string.find(refusal.err, '^WRONGTYPE') then return refusal end

  local copies, news = {...}, {}
  for i = 1, ID_LISTS do
    local list = redis.call('GET', stem .. string.char(FIRST_ID_LIST + i - 1)) or ''
    local length, last_id = tonumber(copies[2 * i - 1]), copies[2 * i]
    -- The list may have expired, or been cut short by a failover.
    if string.sub(list, length - #last_id + 1, length) ~= last_id then length = 0 end
    news[i] = {length, string.sub(list, length + 1)}
  end
  return news
end

-- Deletes all keys but the first `kept`.
function operations.remove(kept)
  return redis.call('DEL', unpack(KEYS, kept + 1))
end

--#include space.lua
--#include unreadable.lua

return operations[ARGV[2]](unpack(ARGV, 3))

-- Entries, a PN-counter whose actors are the regions' stores, and a record's own counts: the translation of
-- crates/core/src/store/entry.rs, and of what record.rs does with them.
--
-- An entry is a list with these fields, also without zeros at its end. It needs no conversion but that of its window ID,
-- which is stored as the difference to the entry before. The first one has the difference to the record's window ID.
local WINDOW_ID, REGION, EPOCH, USED, REFUNDED, REFUSED, AT, GIVEN, RECEIVED, REST = 1, 2, 3, 4, 5, 6, 7, 8, 9, 10

local function net_of(entry)
  return entry[USED] - (entry[REFUNDED] or 0)
end

-- Whether an entry has counted anything.
local function has_counted(entry)
  return entry[USED] > 0 or max(entry[REFUSED] or 0, entry[GIVEN] or 0, entry[RECEIVED] or 0) > 0
end

-- The own counts in a window: used and refunded.
local function counts_in(record, window_id)
  if window_id == record.window_id then return record.used, record.refunded end
  if window_id + 1 == record.window_id then return record.previous_used, record.previous_refunded end
  return 0, 0
end

-- The net use in a window by all entries, and by those alone that are not the own counts.
local function total(record, window_id)
  local entries, others = record.entries, 0
  for i = 1, #entries do
    local entry = entries[i]
    if entry[WINDOW_ID] == window_id then others = others + entry[USED] - (entry[REFUNDED] or 0) end
  end
  local used, refunded = counts_in(record, window_id)
  return min(max(used - refunded, 0) + others, COUNT_MAX), min(others, COUNT_MAX)
end

-- Drops the entries of windows before `window_id`.
local function drop_before(entries, window_id)
  while entries[1] and entries[1][WINDOW_ID] < window_id do table.remove(entries, 1) end
end

-- Merges an entry: `Entries::merge`. The list may keep `new` itself.
local function merge_entry(entries, new)
  local window_id, region, tag = new[WINDOW_ID], new[REGION], new[EPOCH]
  local index, in_window = 1, 0
  for i = 1, #entries do
    local known = entries[i]
    if known[WINDOW_ID] < window_id then
      index = i + 1
    elseif known[WINDOW_ID] > window_id then
      break
    elseif known[REGION] == region and known[EPOCH] == tag then
      -- The rest of a mark may fall, so it follows the later time. Every other number takes the maximum.
      local known_at, new_at = known[AT] or 0, new[AT] or 0
      local later = known_at > new_at and known or new_at > known_at and new
      local rest = later and (later[REST] or 0)
      for field = USED, #new do known[field] = max(known[field] or 0, new[field]) end
      if rest and known[REST] then known[REST] = rest end
      return
    else
      if known[REGION] < region or known[REGION] == region and known[EPOCH] < tag then index = i + 1 end
      in_window = in_window + 1
    end
  end
  -- An entry with nothing but a time may raise a known one, but is not worth adding.
  if not has_counted(new) then return end
  if in_window >= ENTRIES_MAX then
    -- A full window loses the entry with the least use.
    local least
    for i, known in ipairs(entries) do
      if known[WINDOW_ID] == window_id and (not least or net_of(known) < net_of(entries[least])) then least = i end
    end
    if net_of(entries[least]) >= net_of(new) then return end
    table.remove(entries, least)
    if least < index then index = index - 1 end
  end
  table.insert(entries, index, new)
end

-- Makes the own counts an entry like any other, if they are of an earlier epoch. The store may have lost a part of
-- them, which other regions have. So it must not count on from there.
local function enter_epoch(record, tag)
  if record.tag == tag or record.tag == ALL_EPOCHS then return end
  if tag ~= ALL_EPOCHS then
    local current = {record.window_id, OWN_REGION, record.tag, record.used, record.refunded, record.refused}
    local previous = {
      record.window_id - 1, OWN_REGION, record.tag, record.previous_used, record.previous_refunded, record.previous_refused,
    }
    for _, entry in ipairs({current, previous}) do
      while #entry > USED and entry[#entry] == 0 do entry[#entry] = nil end
      merge_entry(record.entries, entry)
    end
    record.used, record.refunded, record.refused = 0, 0, 0
    record.previous_used, record.previous_refunded, record.previous_refused = 0, 0, 0
  end
  record.tag = tag
end

-- Makes `window_id` the record's current or previous window; false if it is older than both.
local function enter_window(record, window_id)
  if window_id <= record.window_id then return window_id + 1 >= record.window_id end
  local follows = window_id == record.window_id + 1
  record.previous_used, record.previous_refunded = follows and record.used or 0, follows and record.refunded or 0
  record.previous_refused = follows and record.refused or 0
  record.window_id, record.used, record.refunded, record.refused, record.shares_end = window_id, 0, 0, 0, 0
  drop_before(record.entries, window_id - 1)
  return true
end

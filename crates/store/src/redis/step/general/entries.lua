-- Entries, a PN-counter whose actors are the regions' stores, and a record's own counts: the translation of
-- crates/core/src/store/entry.rs, and of what record.rs does with them.
--
-- An entry is a list with these fields, also without zeros at its end. It needs no conversion but that of its window ID,
-- which is stored as the difference to the entry before. The first one has the difference to the record's window ID.
-- Only a transfer has a recipient, and it keeps that field even if it is zero.
local WINDOW_ID, REGION, EPOCH, USED, REFUNDED, REFUSED, AT, GIVEN, RECIPIENT = 1, 2, 3, 4, 5, 6, 7, 8, 9

local function net_of(entry)
  return entry[USED] - (entry[REFUNDED] or 0)
end

-- Whether an entry has counted anything.
local function has_counted(entry)
  return entry[USED] > 0 or max(entry[REFUSED] or 0, entry[GIVEN] or 0) > 0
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
  local dropped = 0
  while entries[dropped + 1] and entries[dropped + 1][WINDOW_ID] < window_id do dropped = dropped + 1 end
  if dropped == 0 then return end
  for i = 1, #entries do entries[i] = entries[i + dropped] end
end

-- Finds an entry's name by binary search. Returns the index where it belongs, and the entry if it is there.
local function find_entry(entries, wanted)
  local low, high = 1, #entries
  while low <= high do
    local middle = (low + high - (low + high) % 2) / 2
    local known = entries[middle]
    local order = known[WINDOW_ID] - wanted[WINDOW_ID]
    if order == 0 then order = known[REGION] - wanted[REGION] end
    if order == 0 then order = known[EPOCH] - wanted[EPOCH] end
    if order == 0 then order = (known[RECIPIENT] or NO_REGION) - (wanted[RECIPIENT] or NO_REGION) end
    if order == 0 then return middle, known end
    if order < 0 then low = middle + 1 else high = middle - 1 end
  end
  return low
end

-- Returns whether a new entry fits into its window. A full one drops its smallest remote entry for a larger or local one.
local function make_room(entries, new)
  -- Region -1 sorts before every entry of its window.
  local first = find_entry(entries, {new[WINDOW_ID], -1})
  local after = find_entry(entries, {new[WINDOW_ID] + 1, -1})
  if after - first < MAX_ENTRIES then return true end

  local smallest, smallest_size = nil, math.huge
  for i = first, after - 1 do
    local size = net_of(entries[i]) + (entries[i][GIVEN] or 0)
    if entries[i][REGION] ~= OWN_REGION and size < smallest_size then smallest, smallest_size = i, size end
  end

  local replaces = smallest and (new[REGION] == OWN_REGION or smallest_size < net_of(new) + (new[GIVEN] or 0))
  if replaces then table.remove(entries, smallest) end
  return replaces
end

-- Merges an entry: `Entries::merge`. The list may keep `new` itself.
local function merge_entry(entries, new)
  local index, known = find_entry(entries, new)
  if known then
    for field = USED, #new do known[field] = max(known[field] or 0, new[field]) end
    return
  end

  -- An entry with nothing but a time may raise a known one, but is not worth adding.
  if not has_counted(new) then return end
  if #entries >= MAX_ENTRIES then
    if not make_room(entries, new) then return end
    index = find_entry(entries, new)
  end
  table.insert(entries, index, new)
end

-- Makes the own counts an entry like any other, if they are of an earlier epoch. The store may have lost a part of
-- them, which other regions have. So it must not count on from there.
local function enter_epoch(record, tag)
  if record.tag == tag then return end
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
  record.tag = tag
end

-- Makes `window_id` the record's current or previous window; false if it is older than both.
local function enter_window(record, window_id)
  if window_id <= record.window_id then return window_id + 1 >= record.window_id end
  local follows = window_id == record.window_id + 1
  record.previous_used, record.previous_refunded = follows and record.used or 0, follows and record.refunded or 0
  record.previous_refused = follows and record.refused or 0
  record.recovered_refunds, record.previous_recovered_refunds = 0, follows and record.recovered_refunds or 0
  record.window_id, record.used, record.refunded, record.refused, record.shares_end = window_id, 0, 0, 0, 0
  drop_before(record.entries, window_id - 1)
  return true
end

-- A PN-counter whose actors are the regional stores, plus a record's local counts. Ported from
-- crates/core/src/gcounter.rs and record.rs.
--
-- An entry is a list of these fields with trailing zeros omitted. Stored window IDs are delta-encoded against the
-- previous entry, or against the record for the first one. Only transfers have a recipient, which is kept even if it is
-- zero.
local WINDOW_ID, REGION, EPOCH, USED, REFUNDED, DENIED, AT, GIVEN, RECIPIENT = 1, 2, 3, 4, 5, 6, 7, 8, 9 -- luacheck: no unused

-- The epoch of an entry with late refunds: see `Entries::add_late_refund`.
local NO_EPOCH = 0

-- The list that all records without entries share, and all paged lists without pages. It is never changed.
local NONE = {}

local function net_of(entry)
  return entry[USED] - (entry[REFUNDED] or 0)
end

-- Whether an entry has counted anything.
local function has_counted(entry)
  return entry[USED] > 0 or max(entry[DENIED] or 0, entry[GIVEN] or 0) > 0
end

-- The local counts in a window: used and refunded.
local function counts_in(record, window_id)
  if window_id == record.window_id then return record.used, record.refunded end
  if window_id + 1 == record.window_id then return record.previous_used, record.previous_refunded end
  return 0, 0
end

-- Returns a window's net usage without the record's local counts.
local function total_of_entries(record, window_id)
  local entries, others = record.entries, 0
  for i = 1, #entries do
    local entry = entries[i]
    if entry[WINDOW_ID] == window_id then others = others + entry[USED] - (entry[REFUNDED] or 0) end
  end
  return others < MAX_COUNT and others or MAX_COUNT
end

-- Returns a window's net usage.
local function total(record, window_id)
  local used, refunded = counts_in(record, window_id)
  local sum = used > refunded and used - refunded or 0
  if record.entries[1] then sum = sum + total_of_entries(record, window_id) end
  return sum < MAX_COUNT and sum or MAX_COUNT
end

-- Returns a record's entries for modification. Most commands change none, and reuse their stored bytes.
local function edit_entries(record)
  record.compact_entries, record.packed_entries = false, false
  if record.entries == NONE then record.entries = {} end
  return record.entries
end

-- Drops the entries of windows before `window_id`.
local function drop_before(record, window_id)
  local entries, dropped = record.entries, 0
  while entries[dropped + 1] and entries[dropped + 1][WINDOW_ID] < window_id do dropped = dropped + 1 end
  if dropped == 0 then return end

  entries = edit_entries(record)
  for i = 1, #entries do entries[i] = entries[i + dropped] end
end

-- Orders two entries by name: negative if `one` comes first, and 0 if their names are equal.
local function compare(one, other)
  local order = one[WINDOW_ID] - other[WINDOW_ID]
  if order == 0 then order = one[REGION] - other[REGION] end
  if order == 0 then order = one[EPOCH] - other[EPOCH] end
  if order == 0 then order = (one[RECIPIENT] or NO_REGION) - (other[RECIPIENT] or NO_REGION) end
  return order
end

-- Finds an entry's name by binary search. Returns the index where it belongs, and the entry if it is there.
-- Entries mostly arrive in order, so the index after the `previous` result is tried first.
local function find_entry(entries, wanted, previous)
  if previous and entries[previous] then
    local known = entries[previous + 1]
    local order = known and compare(known, wanted) or 1
    if order == 0 then return previous + 1, known end
    if order > 0 and compare(entries[previous], wanted) < 0 then return previous + 1 end
  end

  local low, high = 1, #entries
  while low <= high do
    local middle = (low + high - (low + high) % 2) / 2
    local order = compare(entries[middle], wanted)
    if order == 0 then return middle, entries[middle] end
    if order < 0 then low = middle + 1 else high = middle - 1 end
  end
  return low
end

-- Whether a new entry fits into its window. Local entries, remote entries and credits are limited separately.
local function can_add_entry(entries, new)
  if not entries[MAX_ENTRIES] then return true end
  local first, last = new[REGION], new[REGION]
  if first ~= LOCAL_REGION and first ~= NO_REGION then first, last = LOCAL_REGION + 1, NO_REGION - 1 end

  -- Epoch -1 sorts before every entry of its region.
  local start = find_entry(entries, {new[WINDOW_ID], first, -1})
  local at_limit = entries[start + MAX_ENTRIES - 1]
  return not at_limit or at_limit[WINDOW_ID] ~= new[WINDOW_ID] or at_limit[REGION] > last
end

-- Merges an entry: `Entries::merge`. The record may keep `new` itself.
local function merge_entry(record, new)
  local index, known = find_entry(record.entries, new, record.last_merged)
  record.last_merged = index
  if not known then
    -- An entry with nothing but a time may raise a known one, but is not worth adding.
    if has_counted(new) and can_add_entry(record.entries, new) then table.insert(edit_entries(record), index, new) end
    return
  end

  local raised
  for field = USED, #new do
    if new[field] > (known[field] or -1) then
      raised = raised or {unpack(known)}
      raised[field] = new[field]
    end
  end
  if raised then edit_entries(record)[index] = raised end
end

-- Moves local counts from an earlier epoch into a regular entry. The store may have lost increments that other regions
-- have seen, so it must not keep adding to them.
local function enter_epoch(record, tag)
  if record.tag == tag then return end
  local current = {record.window_id, LOCAL_REGION, record.tag, record.used, record.refunded, record.denied}
  local previous = {
    record.window_id - 1, LOCAL_REGION, record.tag, record.previous_used, record.previous_refunded, record.previous_denied,
  }
  for _, entry in ipairs({current, previous}) do
    while #entry > USED and entry[#entry] == 0 do entry[#entry] = nil end
    merge_entry(record, entry)
  end
  record.used, record.refunded, record.denied = 0, 0, 0
  record.previous_used, record.previous_refunded, record.previous_denied = 0, 0, 0
  record.tag = tag
end

-- Makes `window_id` the record's current or previous window; false if it is older than both.
local function enter_window(record, window_id)
  if window_id <= record.window_id then return window_id + 1 >= record.window_id end
  local follows = window_id == record.window_id + 1
  record.previous_used, record.previous_refunded = follows and record.used or 0, follows and record.refunded or 0
  record.previous_denied = follows and record.denied or 0
  record.recovered_refunds, record.previous_recovered_refunds = 0, follows and record.recovered_refunds or 0
  record.window_id, record.used, record.refunded, record.denied, record.shares_end = window_id, 0, 0, 0, 0
  -- These bytes are relative to the old window ID.
  record.packed_entries = false
  drop_before(record, window_id - 1)
  return true
end

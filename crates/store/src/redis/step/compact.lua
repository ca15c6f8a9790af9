-- Compact records: those with nothing but small counts, and perhaps a bucket's level. Nearly all records are compact.
-- Their fields have fixed sizes, so the fast-path commands read and write them without building tables.
-- ../record.rs reads the same bytes, and general/records.lua has the form of all other records.
--
-- head     kind, expiry in seconds, window ID, epoch tag, used, previous used, quota
-- level    only of the kind COMPACT_BUCKET: when it was last read, unit, units
-- entries  each with window ID, region, epoch tag and used, ordered by window ID. The first three are its name.
local HEAD, LEVEL_FIELDS = '>BI4I5I4I3I3I4', '>I7I7I7'

-- Reads a record. Returns its bytes or '', the offset of its first entry, and its head. An expired record counts as an
-- empty one in window `window_id`. Returns only what it found if that is not a compact record.
local function read_compact(hash, caller, window_id)
  local found = redis.pcall('HGET', hash, caller)
  if not found then return '', 1, COMPACT, 0, window_id, present_tag, 0, 0, 0 end
  -- An error is a table, whose length is 0.
  if #found < HEAD_BYTES then return found end
  local kind, expiry, own_window_id, tag, used, previous, quota, first_entry = unpack_bytes(HEAD, found)
  if kind == COMPACT_BUCKET then
    first_entry = first_entry + LEVEL_BYTES
  elseif kind ~= COMPACT then
    return found
  end
  if first_entry > #found + 1 or (#found + 1 - first_entry) % ENTRY_BYTES ~= 0 then return found end
  if expiry * 1000000 <= now then return '', 1, COMPACT, expiry, window_id, present_tag, 0, 0, 0 end
  return found, first_entry, kind, expiry, own_window_id, tag, used, previous, quota
end

-- The units in a record's bucket now, as general/bucket.lua drains them. `meter` is that of an extended record. Returns
-- nil if the quota has changed, or the clock was set back.
local function units_of(found, kind, full, unit, drain, tick, meter)
  local read_at, stored_unit, units
  if kind == COMPACT_BUCKET then
    read_at, stored_unit, units = unpack_bytes(LEVEL_FIELDS, found, HEAD_BYTES + 1)
  elseif meter then
    read_at, stored_unit, units = unpack(meter, 2)
  else
    return 0
  end
  if stored_unit ~= unit or units > full or read_at > now then return nil end
  -- Both times are rounded down to a whole tick. `%` is cheaper than a call of floor.
  local ticks = ((now - now % tick) - (read_at - read_at % tick)) / tick
  return ticks >= units / drain and 0 or units - ticks * drain
end

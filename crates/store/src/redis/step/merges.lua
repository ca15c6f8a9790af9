-- The fast path for merges: a few entries that have only small counts.
--
-- A merge is 6 values: caller, window ID, expiry in seconds, quota, its entries in compact form, and for a bucket
-- {parameters, optional sender's level}. Other merges have '' as their entries and their operation as the last value.
-- As with charges, the result is the original record. The function is only created if the call has merges.
local merge_all = ARGV[3] ~= '' and function(stream, key)
  local find = string.find

  -- Raises a bucket as general/bucket.lua does. Returns its level's bytes and when that has drained, or nothing if it
  -- would be in debt.
  local function raise_level(found, kind, growth, parameters, sent)
    local _, _, capacity, unit, drain, tick = unpack(parameters)
    local units = units_of(found, kind, capacity * unit, unit, drain, tick)
    if not units or not sent then return end
    local is_recent, sent_unit, sent_units, sent_debt = unpack(sent)
    if sent_unit ~= unit or sent_debt > 0 then return end
    units = is_recent == 1 and units + min(growth, ceil(sent_units / unit)) * unit or max(units, sent_units)
    if units <= capacity * unit then return pack(LEVEL_FIELDS, now, unit, units), now + (units / drain + 1) * tick end
  end

  -- Finds the slot of the entry `name`. Returns its offset, the offset of the following entry and its stored count. The
  -- offsets are equal for a new entry. Returns nothing if the merge needs the general step.
  local function locate_entry(found, first_entry, window_id, name)
    local at = find(found, name, first_entry, true)
    if at then
      -- A match that straddles two entries is a coincidence, and may hide the real one.
      if (at - first_entry) % ENTRY_BYTES ~= 0 then return end
      local known, behind = unpack_bytes('>I3', found, at + NAME_BYTES)
      return at, behind, known
    end

    -- Entries are ordered by window, and a new one nearly always belongs at the end.
    at = #found + 1
    while at > first_entry and unpack_bytes('>I5', found, at - ENTRY_BYTES) > window_id do at = at - ENTRY_BYTES end
    return at, at, 0
  end

  -- Merges `incoming` into the entries of `record`. Taking the maximum makes repeated and reordered changes harmless.
  -- Returns the record and the growth of its total, or nothing if the merge needs the general step.
  local function merge_entries(record, first_entry, window_id, incoming, own_count)
    local growth = 0
    for from = 1, #incoming, ENTRY_BYTES do
      local _, region, tag, count = unpack_bytes('>I5I4I4I3', incoming, from)
      if region == LOCAL_REGION and tag == present_tag then
        -- Anti-entropy returns this store's own count, which is only news after an eviction.
        if count > own_count then return end
      else
        local at, behind, known = locate_entry(record, first_entry, window_id, sub(incoming, from, from + NAME_BYTES - 1))
        if not at then return end
        if count > known then
          record = sub(record, 1, at - 1) .. sub(incoming, from, from + ENTRY_BYTES - 1) .. sub(record, behind)
          growth = growth + count - known
        end
      end
    end
    return record, growth
  end

  -- Applies a merge. Returns its result, or nil if it needs the general step.
  local function merge(hash, caller, window_id, needed_expiry, quota, incoming, bucket_args)
    -- Read the record. A new epoch and an outdated window are too rare for the fast path.
    local found, first_entry, kind, stored_expiry, own_window_id, tag, used, previous, own_quota =
      read_compact(hash, caller, 0)
    if not first_entry or tag ~= present_tag or window_id + 1 < own_window_id then return nil end
    if found == '' and not accepts_caller(hash, caller) then return {NO_SPACE} end
    -- Only the general step knows whether a window is full.
    if #found + #incoming > MAX_ENTRIES * ENTRY_BYTES then return nil end

    -- A record that only receives keeps three windows: the sender's clock may be ahead.
    while first_entry < #found and unpack_bytes('>I5', found, first_entry) < window_id - 2 do
      first_entry = first_entry + ENTRY_BYTES
    end

    local own_count = window_id == own_window_id and used or window_id < own_window_id and previous or 0
    local merged, growth = merge_entries(found, first_entry, window_id, incoming, own_count)
    if not merged then return nil end

    -- Merge the bucket's level.
    local expiry = needed_expiry > stored_expiry and needed_expiry or stored_expiry
    local level = ''
    if own_quota == 0 then own_quota = quota end
    if bucket_args ~= 0 then
      -- Levels under different quotas are not directly comparable.
      if quota ~= own_quota then return nil end
      local drained_at
      level, drained_at = raise_level(found, kind, growth, bucket_args[1], bucket_args[2])
      if not level then return nil end
      kind, expiry = COMPACT_BUCKET, max(expiry, ceil(drained_at / 1000000))
    elseif kind == COMPACT_BUCKET then
      level = sub(found, HEAD_BYTES + 1, HEAD_BYTES + LEVEL_BYTES)
    end
    if expiry > MAX_COMPACT_NUMBER then return nil end

    local value = pack(HEAD, kind, expiry, own_window_id, tag, used, previous, own_quota) .. level
      .. sub(merged, first_entry)
    -- A merge that adds nothing is usually anti-entropy, which also restores an evicted list of hashes (parts.lua).
    if growth == 0 then list_part(hash, KEYS[2]) end
    if value ~= found and expiry * 1000000 > now then
      write_record(hash, caller, value, stored_expiry, expiry, needed_expiry)
    end
    return found
  end

  local offset = 0
  while offset >= 0 do
    local next_offset, caller, window_id, expiry, quota, incoming, rest = read_values(stream, 6, offset)
    local result = incoming ~= '' and merge(KEYS[key], caller, window_id, expiry, quota, incoming, rest)
    if not result then
      local operation = rest
      if incoming ~= '' then
        local entries = {}
        for from = 1, #incoming, ENTRY_BYTES do
          local _, region, tag, count = unpack_bytes('>I5I4I4I3', incoming, from)
          entries[#entries + 1] = {window_id, region, tag, count}
        end
        operation = {key, MERGE, window_id, expiry * 1000000, caller, quota, entries}
        if rest ~= 0 then operation[8], operation[9], operation[10] = BUCKET, rest[1], rest[2] end
      end
      result = run_general({0, operation})
    end
    offset, key, results[#results + 1] = next_offset, key + 1, result
  end
end

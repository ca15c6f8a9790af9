-- The fast path for merges: a few entries that have only small counts.
--
-- A merge is 8 values: its offset among the fallbacks, caller, name, window ID, expiry, quota, its entries in compact
-- form or '' if they have none, and 0 or for a bucket {parameters, optional sender's level}.
-- As with charges, the result is the original value. The function is only created if the call has merges.
local merge_all = ARGV[3] ~= '' and function(stream, key)
  local find = string.find

  -- Raises a bucket as general/bucket.lua does, unless it would be in debt. Returns its level's bytes and when that has
  -- drained.
  local function raise_level(record, kind, growth, parameters, sent)
    local _, _, capacity, unit, drain, tick = unpack(parameters)
    local units = 0
    if kind == COMPACT_BUCKET then
      units = drained_level(capacity, unit, drain, tick, unpack_bytes(LEVEL_FIELDS, record, RECORD_HEAD_BYTES + 1))
    end

    if not sent then fall_back() end
    local is_recent, sent_unit, sent_units, sent_debt = unpack(sent)
    units = is_recent == 1 and units + min(growth, ceil(sent_units / unit)) * unit or max(units, sent_units)
    if sent_unit ~= unit or sent_debt > 0 or units > capacity * unit then fall_back() end
    return pack(LEVEL_FIELDS, now, unit, units), now + (units / drain + 1) * tick
  end

  -- Finds the slot of the entry `name`. Returns its offset, the offset of the following entry and its stored count. The
  -- offsets are equal for a new entry.
  local function locate_entry(found, first_entry, window_id, name)
    local at = find(found, name, first_entry, true)
    if at then
      -- A match that straddles two entries is a coincidence, and may hide the real one.
      if (at - first_entry) % ENTRY_BYTES ~= 0 then fall_back() end
      local known, behind = unpack_bytes('>I3', found, at + ENTRY_NAME_BYTES)
      return at, behind, known
    end

    -- Entries are ordered by window, and a new one nearly always belongs at the end.
    at = #found + 1
    while at > first_entry and unpack_bytes('>I5', found, at - ENTRY_BYTES) > window_id do at = at - ENTRY_BYTES end
    return at, at, 0
  end

  -- Merges `incoming` into the entries of `record`. Taking the maximum makes repeated and reordered changes harmless.
  -- Returns the record and the growth of its total.
  local function merge_entries(record, first_entry, window_id, incoming, own_count)
    local growth = 0
    for from = 1, #incoming, ENTRY_BYTES do
      local _, region, tag, count = unpack_bytes('>I5I4I4I3', incoming, from)
      if region == LOCAL_REGION and tag == present_tag then
        -- Anti-entropy returns this store's own count, which is only news after an eviction.
        if count > own_count then fall_back() end
      else
        local name = sub(incoming, from, from + ENTRY_NAME_BYTES - 1)
        local at, behind, known = locate_entry(record, first_entry, window_id, name)
        if count > known then
          record = sub(record, 1, at - 1) .. sub(incoming, from, from + ENTRY_BYTES - 1) .. sub(record, behind)
          growth = growth + count - known
        end
      end
    end
    return record, growth
  end

  -- Applies a merge, and returns its result.
  local function merge(hash, caller, name, window_id, needed_expiry, quota, incoming, bucket_args)
    local found, stored_expiry = read_value(hash, caller)
    if found == '' and not parts().accepts_caller(hash, caller, RECORD_HEAD_BYTES + #incoming) then return {'NOSPACE' .. caller} end
    local before, record, after = split_value(found, name)

    local expiry, kind, own_window_id, own_quota, used, previous, first_entry = 0, COMPACT, 0, 0, 0, 0, 1
    if record ~= '' then
      local tag, _
      kind, own_window_id, tag, own_quota, _, expiry, _, used, previous, first_entry = unpack_bytes(RECORD_HEAD, record)
      if kind == COMPACT_BUCKET then first_entry = first_entry + LEVEL_BYTES elseif kind ~= COMPACT then fall_back() end
      -- A new epoch and an outdated window are too rare for the fast path.
      if tag ~= present_tag or window_id + 1 < own_window_id then fall_back() end
      -- Only the general step knows whether a window is full, and reports a damaged record.
      if #record + #incoming > MAX_ENTRIES * ENTRY_BYTES or (#record + 1 - first_entry) % ENTRY_BYTES ~= 0 then fall_back() end
    end

    -- A record that only receives keeps three windows: the sender's clock may be ahead.
    while first_entry < #record and unpack_bytes('>I5', record, first_entry) < window_id - 2 do
      first_entry = first_entry + ENTRY_BYTES
    end
    local own_count = window_id == own_window_id and used or window_id < own_window_id and previous or 0
    local new, growth = merge_entries(record, first_entry, window_id, incoming, own_count)

    -- Most merges only raise an entry. The others also change the record's head or its level.
    local is_in_place = #new == #record and first_entry == RECORD_HEAD_BYTES + 1 and bucket_args == 0
    if not is_in_place or needed_expiry > expiry or own_quota == 0 then
      local tail = sub(new, first_entry)
      if needed_expiry > expiry then expiry = needed_expiry end
      if own_quota == 0 then own_quota = quota end
      if bucket_args ~= 0 then
        -- Levels under different quotas are not directly comparable.
        if quota ~= own_quota then fall_back() end
        local level, drained_at = raise_level(record, kind, growth, bucket_args[1], bucket_args[2])
        kind, expiry, tail = COMPACT_BUCKET, max(expiry, ceil(drained_at / 1000000)), level .. tail
      elseif kind == COMPACT_BUCKET then
        tail = sub(record, RECORD_HEAD_BYTES + 1, RECORD_HEAD_BYTES + LEVEL_BYTES) .. tail
      end
      if expiry > MAX_COMPACT_NUMBER then fall_back() end
      new = pack(RECORD_HEAD, kind, own_window_id, present_tag, own_quota, name, expiry, #tail, used, previous) .. tail
    end

    -- A merge that adds nothing is usually anti-entropy, which also restores an evicted list of hashes (parts.lua).
    if growth == 0 then parts().list(hash, KEYS[2]) end
    if new ~= record and expiry * 1000000 > now then
      local head = pack(VALUE_HEAD, VALUE_VERSION, expiry > stored_expiry and expiry or stored_expiry)
      write_value(hash, caller, head .. before .. new .. after, stored_expiry, expiry)
    end
    return found
  end

  local offset, index = 0, #results + 1
  while offset >= 0 do
    local next_offset, fallback_at, caller, name, window_id, expiry, quota, incoming, bucket_args =
      read_values(stream, 8, offset)
    local is_done, result = false, nil
    if incoming ~= '' then
      is_done, result = pcall(merge, KEYS[key], caller, name, window_id, expiry, quota, incoming, bucket_args)
    end
    results[index] = is_done and result or run_fallback(fallback_at)
    offset, key, index = next_offset, key + 1, index + 1
  end
end

-- The fast path for merges: a single remote entry with only a small count.
--
-- A merge is 7 values: caller, window ID, expiry in seconds, quota, the entry's compact name, its count, and for a
-- bucket {parameters, optional sender's level}. Other merges have 0 as the name and their operation as the last value.
-- As with charges, the result is the original record. The function is only created if the call has merges.
local merge_all = ARGV[3] ~= '' and function(stream, key)
  local read, find = cmsgpack.unpack_limit, string.find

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

  -- Merges an entry. Returns the record as it was found, or nil if the merge needs the general step.
  local function merge(hash, caller, window_id, needed_expiry, quota, name, count, bucket_args)
    -- Read the record. A new epoch and an outdated window are too rare for the fast path.
    local found, first_entry, kind, stored_expiry, own_window_id, tag, used, previous, own_quota =
      read_compact(hash, caller, 0)
    if not found or tag ~= present_tag or window_id + 1 < own_window_id then return nil end
    if found == '' and not accepts_caller(hash, caller) then return nil end
    -- Only the general step knows whether a window is full.
    if #found >= MAX_ENTRIES * ENTRY_BYTES then return nil end

    -- A record that only receives keeps three windows: the sender's clock may be ahead.
    while first_entry < #found and unpack_bytes('>I5', found, first_entry) < window_id - 2 do
      first_entry = first_entry + ENTRY_BYTES
    end

    -- Merge the count. Taking the maximum makes repeated and reordered changes harmless.
    local at, behind, known = locate_entry(found, first_entry, window_id, name)
    if not at then return nil end
    if known > count then count = known end

    -- Merge the bucket's level.
    local expiry = needed_expiry > stored_expiry and needed_expiry or stored_expiry
    local level = ''
    if own_quota == 0 then own_quota = quota end
    if bucket_args ~= 0 then
      -- Levels under different quotas are not directly comparable.
      if quota ~= own_quota then return nil end
      local drained_at
      level, drained_at = raise_level(found, kind, count - known, bucket_args[1], bucket_args[2])
      if not level then return nil end
      kind, expiry = COMPACT_BUCKET, max(expiry, ceil(drained_at / 1000000))
    elseif kind == COMPACT_BUCKET then
      level = sub(found, HEAD_BYTES + 1, HEAD_BYTES + LEVEL_BYTES)
    end
    if expiry > MAX_COMPACT_NUMBER then return nil end

    -- Splice the entry into the record.
    local value = pack(HEAD, kind, expiry, own_window_id, tag, used, previous, own_quota) .. level
      .. (at > first_entry and sub(found, first_entry, at - 1) or '') .. name .. pack('>I3', count)
      .. (behind < #found and sub(found, behind) or '')
    -- A merge that adds nothing is usually anti-entropy, which also restores an evicted list of hashes (parts.lua).
    if count == known then list_part(hash, KEYS[2]) end
    if value ~= found and expiry * 1000000 > now then
      write_record(hash, caller, value, stored_expiry, expiry, needed_expiry)
    end
    return found
  end

  local offset = 0
  while offset >= 0 do
    local next_offset, caller, window_id, expiry, quota, name, count, rest = read(stream, 7, offset)
    local result = name ~= 0 and merge(KEYS[key], caller, window_id, expiry, quota, name, count, rest)
    if not result then
      local operation = rest
      if name ~= 0 then
        local _, region, tag = unpack_bytes('>I5I4I4', name)
        operation = {key, MERGE, window_id, expiry * 1000000, caller, quota, {{window_id, region, tag, count}}}
        if rest ~= 0 then operation[8], operation[9], operation[10] = BUCKET, rest[1], rest[2] end
      end
      result = run_general({0, operation})
    end
    offset, key, results[#results + 1] = next_offset, key + 1, result
  end
end

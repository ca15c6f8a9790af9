-- Decides one charge of the fast path, unless charge_value.lua finds it trivial. These functions are created on demand.
--
-- Function calls cost more than this arithmetic, so the code uses comparisons instead of min and max, and inlines
-- windows, the most common case.

-- Moves a record to the window of a charge whose stamp differs. Returns its kind, expiry, quota, used, previous used and
-- tail, and the summary of an extended record.
local function advance(terms, stamp, expiry, used, previous, tail)
  local kind, window_id, tag, quota = unpack_bytes('>BI5I4I4', stamp)
  local extended
  if kind == GENERAL then
    extended, window_id, tag, used, previous, quota = read_extended(tail, terms[TERM_WINDOW_ID], terms[TERM_LIMIT_KIND] == BUCKET)
    tail = ''
  elseif kind ~= COMPACT and (kind ~= COMPACT_BUCKET or terms[TERM_LIMIT_KIND] ~= BUCKET) then
    fall_back()
  end
  -- A late charge and a new epoch are too rare for the fast path.
  if window_id > terms[TERM_WINDOW_ID] or tag ~= present_tag then fall_back() end

  -- Only the window just before the charge's can still count.
  if window_id < terms[TERM_WINDOW_ID] then
    used, previous = 0, window_id + 1 == terms[TERM_WINDOW_ID] and used or 0
    local first_entry = kind == COMPACT_BUCKET and 1 + LEVEL_BYTES or 1
    local kept = first_entry
    while kept < #tail and unpack_bytes('>I5', tail, kept) < terms[TERM_WINDOW_ID] - 1 do kept = kept + ENTRY_BYTES end
    if kept > first_entry then tail = sub(tail, 1, first_entry - 1) .. sub(tail, kept) end
  end

  if terms[TERM_EXPIRY] > expiry then expiry = terms[TERM_EXPIRY] end
  return kind, expiry, terms[TERM_QUOTA] > 0 and terms[TERM_QUOTA] or quota, used, previous, tail, extended
end

-- Tests whether a bucket has `needed` tokens, and takes `cost` if so. Returns whether it passes, the new level (unit and
-- units), and when that has drained, in seconds. The remaining arguments are the stored level, if any.
local function charge_bucket(terms, cost, needed, read_at, stored_unit, stored_units)
  local _, _, capacity, unit, drain, tick = unpack(terms[TERM_PARAMETERS])
  local units = read_at and drained_level(capacity, unit, drain, tick, read_at, stored_unit, stored_units) or 0

  -- Model a ceiling below the capacity as a correspondingly larger cost.
  if terms[TERM_MAX_USED] < capacity then needed = needed + capacity - terms[TERM_MAX_USED] end
  local passes = needed <= capacity and needed * unit <= capacity * unit - units
  if passes then units = units + cost * unit end
  return passes, unit, units, (now + (units / drain + 1) * tick) / 1000000
end

-- Whether `usage`, which includes the charge, fits the region's allocation of a `strict` limit.
local function fits_allocation(terms, usage, entries, extended)
  local quota, base = terms[TERM_PARAMETERS][1], terms[TERM_PARAMETERS][2]
  if extended then
    if base > MAX_FAST_COUNT then fall_back() end
    usage, base = usage - extended.refunded + extended.earlier_epochs, base + extended.transferred
  end
  -- A compact record has no transfers, but it may have local usage from earlier epochs.
  for at = 1, #entries, ENTRY_BYTES do
    local window_id, region, used = unpack_bytes('>I5I4xxxxI3', entries, at)
    if region == LOCAL_REGION and window_id == terms[TERM_WINDOW_ID] then usage = usage + used end
  end
  return usage <= base and usage <= quota
end

-- Decides one charge, on a record that has this `stamp` or on a new one. `expiry` is needed unless the stamp is that of
-- the terms. With `is_denied`, the command charges nothing.
-- Returns whether the charge lets its command pass, `records` followed by the new record, and the expiry of that.
local function charge_record(records, terms, is_denied, stamp, expiry, used, previous, tail)
  local limit_kind, window_id, max_used = terms[TERM_LIMIT_KIND], terms[TERM_WINDOW_ID], terms[TERM_MAX_USED]
  local usual_kind = limit_kind == BUCKET and COMPACT_BUCKET or COMPACT
  local kind, quota, extended = usual_kind, terms[TERM_QUOTA], nil
  if not stamp then
    kind, expiry, used, previous, tail = COMPACT, terms[TERM_EXPIRY], 0, 0, ''
  elseif stamp == terms[TERM_STAMP] then
    expiry = terms[TERM_EXPIRY]
  else
    kind, expiry, quota, used, previous, tail, extended = advance(terms, stamp, expiry, used, previous, tail)
  end
  local first_entry = kind == COMPACT_BUCKET and 1 + LEVEL_BYTES or 1
  if (#tail + 1 - first_entry) % ENTRY_BYTES ~= 0 then fall_back() end

  -- A cost of 0 still needs capacity for one unit.
  local cost = terms[TERM_COST]
  local needed = cost > 0 and cost or 1
  if is_denied then cost = 0 end

  -- Sum up the usage that the record's own count does not show. A bucket's decision depends only on its level.
  local refunded, others, total_before = 0, 0, previous
  if extended then
    refunded, others, total_before = extended.refunded, extended.others, extended.total_before
    local was_short = extended.denied_before > 0 and total_before + extended.denied_before > terms[TERM_QUOTA]
    if terms[TERM_FLAGS] >= FLAG_DEMAND_CAP and was_short or needed > MAX_FAST_COUNT then fall_back() end
  elseif limit_kind ~= BUCKET and limit_kind ~= STRICT or response then
    for at = first_entry, #tail, ENTRY_BYTES do
      local entry_window_id, entry_used = unpack_bytes('>I5xxxxxxxxI3', tail, at)
      if entry_window_id == window_id then
        others = others + entry_used
      elseif entry_window_id == window_id - 1 then
        total_before = total_before + entry_used
      end
    end
  end

  -- Apply the admission rule.
  local passes, unit, units
  if limit_kind == BUCKET then
    local drained_at
    if kind == COMPACT_BUCKET then
      passes, unit, units, drained_at = charge_bucket(terms, cost, needed, unpack_bytes(LEVEL_FIELDS, tail))
    else
      passes, unit, units, drained_at = charge_bucket(terms, cost, needed, unpack(extended and extended.meter or {}, 2))
    end
    -- The record must outlive its level, or the bucket would refill early.
    if drained_at > expiry then expiry = ceil(drained_at) end
  elseif limit_kind == STRICT then
    passes = fits_allocation(terms, used + needed, tail, extended)
  else
    -- Demand shares need the general step. They apply to a bucket only after denials.
    if terms[TERM_FLAGS] >= FLAG_DEMAND_CAP and total_before > terms[TERM_QUOTA] then fall_back() end
    local total = used - refunded + others
    -- Far below the limit, the weight of the window before does not matter.
    if limit_kind == SLIDING_WINDOW and total + total_before + needed > max_used then
      local starts, length = terms[TERM_PARAMETERS][1], terms[TERM_PARAMETERS][2]
      total = total + weighted(total_before, min(max(starts + length - now, 0), length), length)
    end
    passes = total + needed <= max_used
  end
  if passes then used = used + cost end

  -- A limit that is not enforced lets its command pass anyway.
  local admits = passes or terms[TERM_FLAGS] % FLAG_DEMAND_CAP ~= FLAG_ENFORCE
  if response and passes then
    add_to_response(terms, cost, used, refunded, others, total_before, units)
  elseif response and admits then
    -- A shadow limit's denial is saved with its wait, which only the general step computes.
    fall_back()
  end

  -- A denial advances an existing record but creates none, so denied callers cannot fill the store.
  if not stamp and used == 0 then return admits, records, 0 end
  if expiry > MAX_COMPACT_NUMBER then fall_back() end

  -- Encode the new record. Draining alone is not worth a write, so such a level stays as it is.
  local has_new_level = units and passes and cost > 0
  if extended then
    local rest = extended.rest
    if has_new_level then rest = extended.before_meter .. cmsgpack.pack({BUCKET, now, unit, units}) .. extended.after_meter end
    tail = cmsgpack.pack(window_id, present_tag, used, previous, quota) .. rest
    return admits, records .. general_record(terms[TERM_NAME], expiry, tail), expiry
  end

  if used > MAX_COMPACT_COUNT or quota > MAX_COMPACT_NUMBER then fall_back() end
  if has_new_level then
    local level = pack(LEVEL_FIELDS, now, unit, units)
    kind, tail = COMPACT_BUCKET, first_entry < #tail and level .. sub(tail, first_entry) or level
  end
  if terms[TERM_STAMP] and kind == usual_kind and expiry == terms[TERM_EXPIRY] and quota == terms[TERM_QUOTA] then
    return admits, records .. terms[TERM_STAMP] .. pack(COUNTS, #tail, used, previous) .. tail, expiry
  end
  local head = pack(RECORD_HEAD, kind, window_id, present_tag, quota, terms[TERM_NAME], expiry, #tail, used, previous)
  return admits, records .. head .. tail, expiry
end

-- The general merge, ported from crates/core/src/store/merge.rs. Merges are unconditional, so they need no staged
-- writes.
local function make_merge()
  -- Remembers the local refunds that merging `entry` is about to restore, if a settlement could repeat them.
  local function track_recovered_refunds(record, entry)
    if not record.hold_pages or entry[REGION] ~= LOCAL_REGION or entry[EPOCH] == record.tag then return end
    local _, known = find_entry(record.entries, entry, record.last_merged)
    local restored = (entry[REFUNDED] or 0) - (known and known[REFUNDED] or 0)
    local field = recovered_field(record, entry[WINDOW_ID])
    if restored <= 0 or not field then return end

    local holds = holds_of(record, record.hold_pages)
    if Holds.has_older(holds, entry[WINDOW_ID]) then record[field] = min(record[field] + restored, MAX_COUNT) end
  end

  -- Empties the reservations that another region's reset has refunded, so that settling them refunds no later usage.
  local function empty_refunded_holds(record, entry)
    if not record.hold_pages or entry[REGION] ~= LOCAL_REGION or entry[EPOCH] ~= record.tag then return end
    local refunded = entry[REFUNDED] or 0
    local _, known = counts_in(record, entry[WINDOW_ID])
    if refunded <= known then return end

    local holds = holds_of(record, record.hold_pages)
    Holds.empty_where(holds, function(hold)
      return hold.window_id == entry[WINDOW_ID] and hold.made >= epoch and hold.position <= refunded
    end)
    record.hold_pages = holds.pages
  end

  -- Clears a ban that a reset has lifted: see `EntryKind::LiftedBans`.
  local function clear_lifted_ban(record, rule, window_id)
    local ends = window_id * rule.length + max(now + rule.algorithm.reset(record, rule) - rule.starts, 0)
    for _, entry in ipairs(record.entries) do
      local from = entry[EPOCH] * 1000000
      if entry[REGION] == NO_REGION and from <= ends and ends < from + entry[USED] then
        record.meter.units, record.meter.debt = 0, 0
      end
    end
  end

  -- Merges one entry into a record: into its entries, or into its own counts.
  local function merge_into(record, entry)
    local window_id, tag = entry[WINDOW_ID], entry[EPOCH]
    if window_id + 1 < record.window_id then return end
    local is_present_usage = entry[REGION] == LOCAL_REGION and tag == record.tag and not entry[RECIPIENT]
    if not is_present_usage then return merge_entry(record, entry) end
    -- Eviction does not start a new epoch, so peers may also restore the current epoch's entry.
    if not has_counted(entry) then return end
    local used, refunded, denied = entry[USED], entry[REFUNDED] or 0, entry[DENIED] or 0
    enter_window(record, window_id)
    if window_id == record.window_id then
      record.used, record.refunded = max(record.used, used), max(record.refunded, refunded)
      record.denied = max(record.denied, denied)
    else
      record.previous_used = max(record.previous_used, used)
      record.previous_refunded = max(record.previous_refunded, refunded)
      record.previous_denied = max(record.previous_denied, denied)
    end
  end

  -- Whether to update the meter after a merge that changed the total by `growth`. A stale quota would truncate the
  -- level or drain it too fast, so a different quota is adopted only together with new usage.
  local function follows(record, quota, growth, sent)
    if quota == 0 then return true end
    -- Usage of unknown age does not show which quota is newer. Prefer the larger, which truncates nothing.
    if growth > 0 and (sent and sent[1] == 1 or quota > record.quota) then record.quota = quota end
    return growth < 0 or quota == record.quota
  end

  -- The sum of all regions' late refunds in a window.
  local function late_refunds(record, window_id)
    local sum = 0
    for _, entry in ipairs(record.entries) do
      if entry[EPOCH] == NO_EPOCH and entry[WINDOW_ID] == window_id and entry[REGION] ~= NO_REGION then
        sum = sum + (entry[REFUNDED] or 0)
      end
    end
    return min(sum, MAX_COUNT)
  end

  -- Fails if a stored caller's new ban does not fit. A flood could otherwise fill its share with callers, and then get
  -- them all banned. Bans may take twice the share, so that a policy which has just filled it still bans.
  local function require_space_for_ban(key, size)
    local hash, value = KEYS[key], values[key]
    if not parts().is_protected(hash) and not parts().has_space(hash, value.caller, #value.bytes + size, 2 * allowance) then
      error('NOSPACE' .. value.caller, 0)
    end
  end

  -- Applies a merge, and returns its result.
  local function merge(operation)
    local key, _, window_id, expires, address, quota, entries, limit_kind, parameters, sent = unpack(operation)
    local record, numbers = read(key, address, 0), {1, 1, NO_DETAIL}
    enter_epoch(record, present_tag)
    local before = limit_kind and total(record, window_id)
    local late_before = limit_kind and late_refunds(record, window_id)
    -- A record that only receives keeps three windows: the sender's clock may be ahead.
    drop_before(record, window_id - 2)
    for _, entry in ipairs(entries) do
      track_recovered_refunds(record, entry)
      empty_refunded_holds(record, entry)
      merge_into(record, entry)
    end
    record.expires = max(record.expires, expires)
    if record.quota == 0 then record.quota = quota end

    -- Late refunds lower the level as if their charges had been in this window.
    before = limit_kind and min(before + (late_refunds(record, window_id) - late_before), MAX_COUNT)
    local growth = limit_kind and total(record, window_id) - before
    if limit_kind and follows(record, quota, growth, sent) then
      -- A bucket or a log follows the change of the total.
      Meters = Meters or make_meters()
      local rule = Meters.rule_of(limit_kind, parameters)
      local algorithm, meter, used_by = rule.algorithm, meter_of(record, rule), Meters.latest_usage(rule)
      if growth < 0 then algorithm.refund(meter, rule, -growth, used_by) end
      algorithm.merge(meter, rule, max(growth, 0), used_by, sent)
      if limit_kind == BUCKET then clear_lifted_ban(record, rule, window_id) end
      local reset = algorithm.reset(record, rule)
      numbers = {1, 1, STATUS, min(algorithm.used(record, rule), MAX_COUNT), 0, reset}
      record.expires = max(record.expires, now + reset)
      keep_meter(record)
    end
    serialize(record)
    require_space()
    -- A ban is a bucket whose entries belong to no region.
    if not record.found and limit_kind == BUCKET and entries[1] and entries[1][REGION] == NO_REGION then
      require_space_for_ban(key, #record.bytes)
    end
    -- Meters contain a timestamp, so their bytes change on every merge.
    if record.found and (growth == 0 or record.bytes == record.found) then parts().list(KEYS[key], KEYS[2]) end
    put(record)
    write_values()
    return {numbers, {record.reply}}
  end

  return merge
end

-- Extended records: those that are not compact, because they have large counts, refunds, denials, credits or
-- transfers. general/records.lua describes their values. A charge changes only the first seven and a bucket's level,
-- so the fast path sums up the others and keeps their bytes.

-- Reads a record for a charge in window `window_id`. Returns its summary, expiry, epoch tag, used, previous used and
-- quota. Returns nothing if the charge needs the general step, and raises an error if the record is corrupt.
local function read_extended(found, window_id, is_bucket)
  local entries_at, version, expiry, own_window_id, tag, used, previous, quota = read_values(found, 7, 0)
  if version ~= RECORD_VERSION or own_window_id ~= window_id or expiry * 1000000 <= now then return end

  -- Zeros at the end are left out, and the offset after the last value is -1.
  local meter_at, tail_at = -1, -1
  local _, entries, refunded, previous_refunded, own_denied, meter, holds, previous_denied, shares_end
  if entries_at >= 0 then meter_at, entries, refunded, previous_refunded, own_denied = read_values(found, 4, entries_at) end
  if meter_at >= 0 then tail_at, meter = read_values(found, 1, meter_at) end
  if tail_at >= 0 then _, holds, previous_denied, shares_end = read_values(found, 3, tail_at) end
  if holds and holds ~= 0 then return end
  if meter == 0 then meter = nil end
  if is_bucket ~= (meter ~= nil) then return end
  if is_bucket then
    local meter_kind, read_at, _, units, debt = unpack(meter)
    if meter_kind ~= BUCKET or debt or read_at < 0 or units < 0 then return end
  end

  -- The additions reject other types here, where an error fails only one command.
  if (own_denied or 0) + (shares_end or 0) < 0 then return end
  used, previous, refunded = (used or 0) + 0, (previous or 0) + 0, (refunded or 0) + 0
  local total_before, denied_before = previous - (previous_refunded or 0), (previous_denied or 0) + 0
  local others, earlier_epochs, transferred = 0, 0, 0
  -- Each entry's window is relative to the one before it.
  local relative_window = 0
  for i = 1, entries and entries ~= 0 and #entries or 0 do
    local distance, region, _, entry_used, entry_refunded, denied, _, given, recipient = unpack(entries[i])
    local net = entry_used - (entry_refunded or 0)
    relative_window = relative_window + distance
    if relative_window == -1 then
      total_before, denied_before = total_before + net, denied_before + (denied or 0)
    elseif relative_window == 0 then
      others = others + net
      if region == LOCAL_REGION then
        earlier_epochs, transferred = earlier_epochs + net, transferred - (given or 0)
      elseif recipient == LOCAL_REGION then
        transferred = transferred + given
      end
      if given and given > MAX_FAST_COUNT then return end
    end
  end
  if refunded > used or used + others + total_before > MAX_FAST_COUNT then return end

  local summary = {
    refunded = refunded, others = others, total_before = total_before, denied_before = denied_before,
    earlier_epochs = earlier_epochs, transferred = transferred, rest = entries_at < 0 and '' or sub(found, entries_at + 1),
    bucket = meter and {
      meter = meter, before = sub(found, entries_at + 1, meter_at), after = tail_at < 0 and '' or sub(found, tail_at + 1),
    },
  }
  return summary, expiry + 0, tag, used, previous, (quota or 0) + 0
end

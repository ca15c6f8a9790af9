-- Shares by demand: crates/core/src/store/demand_shares.rs.

-- How long a charge that has room must wait because it exceeds the region's share; nil if it may pass.
-- `used` is what counts against the limit now.
local function share_wait(record, operation, used)
  local has_begun = record.shares_end > 0
  if operation.shares_last == 0 or operation.window_id ~= record.window_id or has_begun and record.shares_end <= now then
    return nil
  end
  local all, own, refused, own_use = 0, 0, record.previous_refused, record.used - record.refunded
  for _, entry in ipairs(record.entries) do
    local is_own = entry[REGION] == OWN_REGION
    if entry[WINDOW_ID] == record.window_id - 1 then
      local demand = net_of(entry) + (entry[REFUSED] or 0)
      all, own, refused = all + demand, is_own and own + demand or own, refused + (entry[REFUSED] or 0)
    elseif entry[WINDOW_ID] == record.window_id and is_own then
      own_use = own_use + net_of(entry)
    end
  end
  local demand = record.previous_used - record.previous_refunded + record.previous_refused
  all, own = all + demand, own + demand
  -- With its burst, a bucket admits more than the quantity to a caller who is within the limit.
  if all <= operation.quantity or operation.basis == BUCKET and refused == 0 then return nil end
  local room = max(operation.max_used - used, 0) + total(record, record.window_id)
  if own_use + max(operation.amount, 1) <= room * own / all + 0.5 then return nil end
  -- A clock that was set back must not prolong them.
  local latest = now + operation.shares_last
  record.shares_end = has_begun and min(record.shares_end, latest) or latest
  return record.shares_end - now
end

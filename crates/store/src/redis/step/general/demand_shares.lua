-- Shares by demand: crates/core/src/store/demand_shares.rs.

-- How long a charge that has room must wait because it exceeds the region's share; nil if it may pass.
-- The operation has a `demand_cap_duration`, and `used` is what counts against the limit now.
local function share_wait(record, operation, used)
  local has_begun = record.shares_end > 0
  if operation.window_id ~= record.window_id or has_begun and record.shares_end <= now then return nil end
  local all, own, denied, local_usage = 0, 0, record.previous_denied, record.used - record.refunded
  for _, entry in ipairs(record.entries) do
    local is_local = entry[REGION] == LOCAL_REGION
    if entry[WINDOW_ID] == record.window_id - 1 and entry[REGION] ~= NO_REGION then
      local demand = net_of(entry) + (entry[DENIED] or 0)
      all, own, denied = all + demand, is_local and own + demand or own, denied + (entry[DENIED] or 0)
    elseif entry[WINDOW_ID] == record.window_id and is_local then
      local_usage = local_usage + net_of(entry)
    end
  end
  local demand = record.previous_used - record.previous_refunded + record.previous_denied
  all, own = all + demand, own + demand
  -- With its burst, a bucket admits more than the quota to a caller who is within the limit.
  if all <= operation.quota or operation.limit_kind == BUCKET and denied == 0 then return nil end
  local headroom = max(operation.max_used - used, 0) + total(record, record.window_id)
  if local_usage + max(operation.amount, 1) <= headroom * own / all + 0.5 then return nil end
  -- A backward clock step must not extend the shares.
  local latest = now + operation.demand_cap_duration
  record.shares_end = has_begun and min(record.shares_end, latest) or latest
  return record.shares_end - now
end

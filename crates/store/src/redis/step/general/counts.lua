-- Updates to a record's local counts.

-- Returns the local used and refunded counts. Any window other than the newest maps to the previous counts.
local function counts_of(record, window_id)
  if window_id == record.window_id then return record.used, record.refunded end
  return record.previous_used, record.previous_refunded
end

-- Charges as much of a cost as can be counted exactly.
local function charge(record, window_id, cost)
  local field = window_id == record.window_id and 'used' or 'previous_used'
  local used = record[field] + cost
  record[field] = used < MAX_COUNT and used or MAX_COUNT
end

-- Refunds up to `amount` from local entries of earlier epochs. Returns the amount refunded.
local function refund_earlier_epochs(record, window_id, amount)
  local left = amount
  for index, entry in ipairs(record.entries) do
    if left == 0 then break end
    local part = entry[WINDOW_ID] == window_id and entry[REGION] == LOCAL_REGION and min(left, net_of(entry)) or 0
    if part > 0 then
      local refunded = {unpack(entry)}
      refunded[REFUNDED] = (entry[REFUNDED] or 0) + part
      edit_entries(record)[index] = refunded
      left = left - part
    end
  end
  return amount - left
end

-- Refunds up to `amount` of local usage in a window, starting with the current epoch. Returns the amount refunded.
local function refund(record, window_id, amount)
  local used, refunded = counts_of(record, window_id)
  local present = min(amount, max(used - refunded, 0))
  record[window_id == record.window_id and 'refunded' or 'previous_refunded'] = refunded + present
  if present == amount then return amount end
  return present + refund_earlier_epochs(record, window_id, amount - present)
end

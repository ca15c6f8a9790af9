-- Changes of a record's own counts, for commands that need drafts.

-- The own counts that an operation works on: used and refunded. Any window but the newest has the previous ones.
local function counts_of(r, label)
  if label == r.label then return r.used, r.refunded end
  return r.previous_used, r.previous_refunded
end

local function set_counts(r, label, used, refunded)
  if label == r.label then r.used, r.refunded = used, refunded else r.previous_used, r.previous_refunded = used, refunded end
end

-- Charges as much of a cost as can be counted exactly.
local function charge(r, label, cost)
  local used, refunded = counts_of(r, label)
  set_counts(r, label, min(used + cost, COUNT_MAX), refunded)
end

-- Refunds up to `amount` of the own region's entries in a window, and returns how much.
local function refund_earlier_epochs(r, label, amount)
  local left = amount
  for _, entry in ipairs(r.entries) do
    local part = entry[LABEL] == label and entry[REGION] == OWN_REGION and min(left, net_of(entry)) or 0
    if part > 0 then entry[REFUNDED], left = (entry[REFUNDED] or 0) + part, left - part end
  end
  return amount - left
end

-- Refunds up to `amount` of the own region's use in a window, and returns how much. The present epoch comes first.
local function refund(r, label, amount)
  local used, refunded = counts_of(r, label)
  local present = min(amount, max(used - refunded, 0))
  set_counts(r, label, used, refunded + present)
  return present + refund_earlier_epochs(r, label, amount - present)
end

-- The net use of the own counts in the newest window. Under rights, only that counts.
local function own_net(r)
  return max(r.used - r.refunded, 0)
end

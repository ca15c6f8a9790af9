-- The idempotency record of the fast-path command that is being decided, as far as it is known. general/idempotency.lua
-- describes its list. The node packs the beginning, and appending bytes is cheaper than packing a table.
local response

-- Appends a charge that has passed. Its counts and a bucket's `units` include the cost. The limit's parameters are at
-- `offset` in the stream.
local add_to_response = idempotent_charges ~= '' and function(
  offset, limit_kind, window_id, cost, used, refunded, others, total_before, units
)
  if limit_kind == COUNT or limit_kind == STRICT then
    response = response .. cmsgpack.pack(window_id, 1, used, refunded, present_tag, others, NO_DETAIL)
    return
  end

  local usage, wait, reset
  if limit_kind == SLIDING_WINDOW then
    local _, starts, length = read_values(idempotent_charges, 2, offset)
    local total, left = used - refunded + others, min(max(starts + length - now, 0), length)
    usage, wait = total_before > 0 and total + weighted(total_before, left, length) or total, 0
    reset = total > 0 and left + length or total_before > 0 and left or 0
  else
    local _, _, _, _, unit, drain, tick, shapes = read_values(idempotent_charges, 7, offset)
    local function time_to_drain(level) return max(ceil(level / drain) * tick - now % tick, 0) end
    usage, reset = ceil(units / unit), time_to_drain(units)
    wait = shapes == 1 and time_to_drain(units - cost * unit) or 0
  end
  response = response .. cmsgpack.pack(window_id, 1, used, refunded, present_tag, others, STATUS, usage, wait, reset)
end

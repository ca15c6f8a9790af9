-- Adds a fast-path charge that has passed to the response that an idempotency record keeps (general/step.lua).
-- Its counts and a bucket's `units` include the cost. The limit's parameters are at `offset` in the stream.
local add_to_response = idempotent_charges ~= '' and function(
  response, offset, limit_kind, window_id, cost, used, refunded, others, total_before, units
)
  local at = #response
  response[at + 1], response[at + 2], response[at + 3] = window_id, 1, used
  response[at + 4], response[at + 5], response[at + 6] = refunded, present_tag, others
  if limit_kind == COUNT or limit_kind == STRICT then
    response[at + 7] = NO_DETAIL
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
  response[at + 7], response[at + 8], response[at + 9], response[at + 10] = STATUS, usage, wait, reset
end

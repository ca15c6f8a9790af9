-- Converts a command that the fast path (../charges.lua) could not decide. Returns it in the form that the general step
-- takes, and the next command's offset and first key.
local function command_from_stream(stream, key, offset, is_idempotent)
  local command, counts = {0}, {[COUNT] = 0, [SLIDING_WINDOW] = 2, [BUCKET] = 7, [STRICT] = 4}
  if is_idempotent then
    local charges_at, millis, _, fingerprint, nonce = read_values(stream, 4, offset)
    command[1] = {key, tonumber(millis), fingerprint, nonce, 0, {}, {}, {}}
    key, offset = key + 1, charges_at
  end
  repeat
    local next_offset, more, caller, window_id, expiry, quota, cost, not_before, not_after, max_used, flags,
      shares_last, limit_kind = read_values(stream, 12, offset)
    local parameters = limit_kind == COUNT and {next_offset} or {read_values(stream, counts[limit_kind], next_offset)}
    offset = table.remove(parameters, 1)
    command[#command + 1] = {
      key + #command - 1, CHARGE, window_id, expiry * 1000000, caller, quota, cost, not_before, not_after, max_used,
      flags, 0, shares_last, limit_kind, parameters,
    }
  until more == 0
  return command, offset, key + #command - 1
end

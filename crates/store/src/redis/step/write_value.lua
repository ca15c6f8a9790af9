-- Writes a value. `stored_expiry` is 0 if it is new.
local function write_value(hash, caller, value, stored_expiry, expiry)
  redis.call('HSET', hash, caller, value)
  writes = writes + 1
  if expiry <= stored_expiry then return end
  local period = ceil(expiry / PERIOD_SECONDS)
  if period > ceil(stored_expiry / PERIOD_SECONDS) then
    local expiries = parts().is_protected(hash) and KEYS[sub(KEYS[#KEYS], -5) == 'clock' and #KEYS - 1 or #KEYS]
    local is_kept, fault = pcall(parts().keep, hash, caller, period * PERIOD_SECONDS, KEYS[2], expiries)
    if not is_kept then results.fault = fault end
  end
end

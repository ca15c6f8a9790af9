-- Writing values, and the rule for when a hash has no space for another. See ../space.rs.

-- The group of a hash is all but the last three digits of its number.
local function is_protected(hash)
  return string.find(protected_groups, sub(hash, -11, -4), 1, true)
end

-- Whether a hash accepts a new caller, whose value has this `size`.
local function accepts_caller(hash, caller, size)
  return is_protected(hash) or has_space(hash, caller, size, allowance)
end

-- Writes a value. `stored_expiry` is 0 if it is new.
local function write_value(hash, caller, value, stored_expiry, expiry)
  redis.call('HSET', hash, caller, value)
  writes = writes + 1
  if expiry <= stored_expiry then return end
  local period = ceil(expiry / PERIOD_SECONDS)
  if period > ceil(stored_expiry / PERIOD_SECONDS) then
    local expiries = is_protected(hash) and KEYS[sub(KEYS[#KEYS], -5) == 'clock' and #KEYS - 1 or #KEYS]
    local is_kept, fault = pcall(keep_part, hash, caller, period * PERIOD_SECONDS, KEYS[2], expiries)
    if not is_kept then results.fault = fault end
  end
end

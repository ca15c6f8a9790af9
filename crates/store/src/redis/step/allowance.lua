-- The rule for when a hash has no space for another value. See ../space.rs.

-- The group of a hash is all but the last three digits of its number.
local function is_protected(hash)
  return string.find(protected_groups, sub(hash, -11, -4), 1, true)
end

-- Whether a hash accepts a new caller, whose value has this `size`.
local function accepts_caller(hash, caller, size)
  return is_protected(hash) or has_space(hash, caller, size, allowance)
end

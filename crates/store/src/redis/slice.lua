-- Shared by the scripts that read slices. It is not in part.lua, where every check would pay for creating it.

-- How many of the hashes from KEYS[first] to KEYS[last] are missing in a row, in steps of eight. A slice names all hashes
-- that it may have, and a limit with few callers has few of them.
local function count_missing(first, last)
  local at = first
  while at + 7 <= last and redis.call('EXISTS', unpack(KEYS, at, at + 7)) == 0 do at = at + 8 end
  return at - first
end

-- Shared by the scripts that read slices. It is not in part.lua, where every check would pay for creating it.

-- Counts the consecutive missing hashes from KEYS[first] to KEYS[last], eight at a time. A slice lists every possible
-- hash, and most do not exist if the limit has few callers.
local function count_missing(first, last)
  local at = first
  while at + 7 <= last and redis.call('EXISTS', unpack(KEYS, at, at + 7)) == 0 do at = at + 8 end
  return at - first
end

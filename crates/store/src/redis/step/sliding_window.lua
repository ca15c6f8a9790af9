-- Weighting of the previous window: crates/model/src/algorithm/sliding_window.rs.

-- The part of `previous` that counts while `left` of the window remains.
local function weighted(previous, left, length)
  -- A window is divided into a bounded number of ticks, so that products stay exact.
  local tick = ceil(length / MAX_TICKS)
  local all = floor(length / tick)
  left = min(ceil(left / tick), all)
  return floor(previous / all) * left + ceil((previous % all) * left / all)
end

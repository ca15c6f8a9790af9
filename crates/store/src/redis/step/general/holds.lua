-- A record's holds, ported from crates/core/src/store/hold.rs. They form a paged list (lists.lua) ordered by expiry. A
-- reservation is any hold that neither rolls back nor has lapsed.

local function new_hold(ends, id, made, window_id, amount, on_expiry, position)
  return {
    ends = ends, id = id, made = made, window_id = window_id, amount = amount, on_expiry = on_expiry, position = position,
  }
end

local function make_holds()
  -- Further sums in the row of a page: the number of reservations, their amount, a time after which no hold was made,
  -- and the number of holds that may be evicted.
  local RESERVATIONS, RESERVED, LAST_MADE, EVICTABLE = 4, 5, 6, 7
  local END_FIELD, ID_FIELD, ID_OFFSET = '<I7', '<I7', 7
  local kind = {letter = HOLDS_LETTER, size = HOLD_BYTES, empty = {'', 0, 0, 0, 0, 0, 0}}
  local Holds = {kind = kind}

  function Holds.held_of(hold)
    return hold.on_expiry == EXPIRY_LAPSED and 0 or hold.amount
  end

  local function reservations_of(hold)
    return (hold.on_expiry == EXPIRY_ROLLBACK or hold.on_expiry == EXPIRY_LAPSED) and 0 or 1
  end

  local function reserved_of(hold)
    return reservations_of(hold) * hold.amount
  end

  local function evictable_of(hold)
    return Holds.held_of(hold) == 0 and hold.on_expiry ~= EXPIRY_ROLLBACK and 1 or 0
  end

  function kind.read(bytes, at)
    return new_hold(unpack_bytes(HOLD_FIELDS, bytes, at))
  end

  function kind.write(hold)
    return pack(HOLD_FIELDS, hold.ends, hold.id, hold.made, hold.window_id, hold.amount, hold.on_expiry, hold.position)
  end

  function kind.tally(page, hold, sign)
    if hold.made > page[LAST_MADE] then page[LAST_MADE] = hold.made end
    local on_expiry, amount = hold.on_expiry, sign * hold.amount
    if on_expiry == EXPIRY_LAPSED then
      page[EVICTABLE] = page[EVICTABLE] + sign
      return
    end
    page[SUM] = page[SUM] + amount
    if on_expiry == EXPIRY_ROLLBACK then return end
    page[RESERVATIONS], page[RESERVED] = page[RESERVATIONS] + sign, page[RESERVED] + amount
    if amount == 0 then page[EVICTABLE] = page[EVICTABLE] + sign end
  end

  local function is_before(one, other)
    if one.ends ~= other.ends then return one.ends < other.ends end
    if one.id ~= other.id then return one.id < other.id end
    if one.made ~= other.made then return one.made < other.made end
    if one.window_id ~= other.window_id then return one.window_id < other.window_id end
    if one.amount ~= other.amount then return one.amount < other.amount end
    if one.on_expiry ~= other.on_expiry then return one.on_expiry < other.on_expiry end
    return one.position < other.position
  end

  function Holds.is_full(holds)
    return holds:total(LENGTH) >= MAX_HOLDS and holds:total(EVICTABLE) == 0
  end

  -- Inserts a hold in order, evicting an empty reservation if necessary. Returns whether it fits.
  function Holds.add(holds, hold)
    local length = holds:total(LENGTH)
    if length >= MAX_HOLDS then
      local evicted, index = holds:reach(EVICTABLE, 1, evictable_of)
      if not evicted then return false end
      holds:replace(index, 1)
    end
    local before = length > 0 and holds:count_while(function(known) return is_before(known, hold) end) or 0
    holds:replace(before + 1, 0, hold)
    return true
  end

  -- The first hold that has this ID and passes a test, and its index.
  function Holds.find(holds, id, is_wanted)
    return holds:find(pack(ID_FIELD, id), ID_OFFSET, is_wanted)
  end

  -- Whether a window has a hold from before this epoch.
  function Holds.has_older(holds, window_id)
    local is_found = false
    holds:visit_all(function() return not is_found end, function(hold)
      is_found = hold.window_id == window_id and hold.made < epoch
    end)
    return is_found
  end

  -- The wait until enough holds have ended for a cost, and for one more hold.
  function Holds.wait(holds, cost, ceiling)
    -- There are never more than MAX_HOLDS, so the end of any hold makes room for another.
    local hold = holds:reach(SUM, holds:total(SUM) - ceiling + cost, Holds.held_of)
    return hold and max(hold.ends - now, 0) or 0
  end

  -- The amount of the reservations, and the wait until `missing` units of them have ended, or all.
  function Holds.status(holds, missing)
    local amount = holds:total(RESERVED)
    if amount == 0 then return 0 end
    local hold = holds:reach(RESERVED, missing, reserved_of)
      or holds:reach(RESERVATIONS, holds:total(RESERVATIONS), reservations_of)
    return min(amount, MAX_COUNT), max(hold.ends - now, 0)
  end

  function Holds.has_expired(holds)
    return holds.pages[1] and unpack_bytes(END_FIELD, holds:first_page()) <= now
  end

  -- Removes the first expired holds, and returns them.
  function Holds.take_expired(holds)
    local count, expired = min(holds:count_while(function(hold) return hold.ends <= now end), MAX_ENDED_HOLDS), {}
    holds:visit_all(function(_, index) return index <= count end, function(hold, index) expired[index] = hold end)
    holds:drop_first(count)
    return expired
  end

  -- If the clock was set back to before a hold was made, the hold's time starts again.
  function Holds.follow_clock(holds)
    local pages, is_ahead = holds.pages, false
    for position = 1, #pages do is_ahead = is_ahead or pages[position][LAST_MADE] > now end
    if not is_ahead then return end
    local all = {}
    holds:visit_all(function() return true end, function(hold, index)
      if hold.made > now then hold.ends, hold.made = now + max(hold.ends - hold.made, 0), now end
      all[index] = hold
    end)
    table.sort(all, is_before)
    holds:fill(all)
  end

  -- Empties the reservations and slots that a reset has refunded. Returns whether any had an amount.
  function Holds.empty_where(holds, is_refunded)
    local has_emptied, twins = false, {}
    holds:visit_all(function(page) return page[RESERVED] + page[EVICTABLE] > 0 end, function(hold, index)
      if hold.amount == 0 or hold.on_expiry == EXPIRY_ROLLBACK or not is_refunded(hold) then return nil end
      if index > 1 and holds:get(index - 1).id == hold.id then twins[#twins + 1] = index end
      has_emptied = true
      return new_hold(hold.ends, hold.id, hold.made, hold.window_id, 0, hold.on_expiry, hold.position)
    end)
    -- The amount decides the order only among holds with one ID.
    for _, index in ipairs(twins) do
      local hold = holds:get(index)
      while index > 1 and is_before(hold, holds:get(index - 1)) do
        holds:replace(index, 1, holds:get(index - 1))
        index = index - 1
        holds:replace(index, 1, hold)
      end
    end
    return has_emptied
  end

  return Holds
end

-- Created lazily. A record has `holds` only if it contains a hold or its operation may create one.
local Holds

local function holds_of(record, pages)
  Holds = Holds or make_holds()
  return new_list(Holds.kind, record, pages)
end

-- The name of the record's field with a window's `Holds::recovered_refunds`; nil if it does not have that window.
local function recovered_field(record, window_id)
  if window_id == record.window_id then return 'recovered_refunds' end
  if window_id + 1 == record.window_id then return 'previous_recovered_refunds' end
end

-- Holds: the translation of crates/core/src/store/hold.rs, and of what a record does with them. Each is {end, hold ID,
-- creation time, label, amount, on expiry}; `d.h` has those of both outcomes.

local function sum_of(holds)
  local all = 0
  for _, hold in ipairs(holds) do all = all + hold[5] end
  return all
end

-- The wait until enough holds have ended for a cost, and for one more hold.
local function waits_for(holds, cost, ceiling)
  local over, too_many = math.max(sum_of(holds) + cost - ceiling, 0), math.max(#holds + 1 - HOLDS_MAX, 0)
  for _, hold in ipairs(holds) do
    over, too_many = math.max(over - hold[5], 0), math.max(too_many - 1, 0)
    if over == 0 and too_many == 0 then return math.max(hold[1] - now, 0) end
  end
  return 0
end

-- The amount of the reservations, and the wait until `missing` units of them have ended, or all.
local function status_of(holds, missing)
  local amount, wait = 0, 0
  for _, hold in ipairs(holds) do
    if hold[6] ~= EXPIRY_ROLLBACK then
      if amount < missing then wait = math.max(hold[1] - now, 0) end
      amount = math.min(amount + hold[5], COUNT_MAX)
    end
  end
  return amount, wait
end

-- Whether one hold sorts before another.
local function is_before(one, other)
  for f = 1, 6 do
    if one[f] ~= other[f] then return one[f] < other[f] end
  end
  return false
end

-- Inserts a hold in order.
local function add_hold(holds, hold)
  local place = #holds + 1
  while place > 1 and not is_before(holds[place - 1], hold) do place = place - 1 end
  table.insert(holds, place, hold)
end

-- If the clock was set back to before a hold was made, the hold's time starts again.
local function follow_clock(holds)
  local is_back = false
  for i, hold in ipairs(holds) do
    if hold[3] > now then
      holds[i] = {now + math.max(hold[1] - hold[3], 0), hold[2], now, hold[4], hold[5], hold[6]}
      is_back = true
    end
  end
  if is_back then table.sort(holds, is_before) end
end

-- Holds an amount on an operation's terms, if there is room for the hold.
local function hold_by(d, o, terms, amount)
  if #d.h.c >= HOLDS_MAX then return false end
  local hold = {now + terms[2], terms[1], now, o[4], amount, terms[3]}
  add_hold(d.h.c, hold)
  d.expires = math.max(d.expires, hold[1])
  return true
end

-- Refunds an amount of a hold in outcome `which`, if the record still has its window. Returns how much.
local function give_back(d, which, hold, amount, rule, p)
  local r = d[which]
  if hold[4] > r[1] or hold[4] + 1 < r[1] then return 0 end
  local a = at(r, hold[4])
  amount = math.min(amount, math.max(r[a] - r[a + 1], 0))
  -- Under rights both counts only grow, so that copies of a record are merged by maximum.
  if hold[6] ~= EXPIRY_ROLLBACK or d.account then r[a + 1] = r[a + 1] + amount else r[a] = r[a] - amount end
  if amount > 0 and rule > 0 then refund(meter(d, which, rule, p), rule, p, amount, hold[3], true) end
  return amount
end

-- Ends the holds that have expired. An amount that was reserved before this epoch began stays charged: the store may
-- have forgotten that it was settled.
local function lapse(d, which, rule, p)
  local holds, over = d.h[which], 0
  while holds[over + 1] and holds[over + 1][1] <= now do over = over + 1 end
  if over == 0 then return end
  local left = {}
  for i = over + 1, #holds do left[#left + 1] = holds[i] end
  d.h[which], d.moved = left, true
  for i = 1, over do
    local hold = holds[i]
    local is_known = (hold[6] == EXPIRY_ROLLBACK and not d.account) or hold[3] >= epoch
    if is_known and hold[6] ~= EXPIRY_CHARGE then give_back(d, which, hold, hold[5], rule, p) end
  end
end

-- Ends the hold that the terms name, and keeps the amount `keep` of it charged. Returns whether the hold exists.
local function settle(d, terms, keep, rule, p)
  for i, hold in ipairs(d.h.c) do
    if hold[2] == terms[1] and (terms[3] ~= EXPIRY_ROLLBACK or hold[6] == EXPIRY_ROLLBACK) then
      table.remove(d.h.c, i)
      -- Under rights the store may have forgotten that the hold was settled before this epoch.
      if not d.account or hold[3] >= epoch then
        give_back(d, 'c', hold, math.max(hold[5] - keep, 0), rule, p)
      end
      d.moved = true
      return true
    end
  end
  return false
end

-- Puts a hold back with a new end. Its record may have to live longer, and never lives shorter.
local function prolong(d, hold, key)
  add_hold(d.h.c, hold)
  if not d.expires then d.expires = now + math.max(redis.call('PTTL', KEYS[key]), 0) * 1000 end
  d.expires = math.max(d.expires, hold[1])
end

-- Shrinks the hold that the terms name by `keep`, and starts its time anew. Returns whether it exists.
local function extend(d, terms, keep, key)
  for i, hold in ipairs(d.h.c) do
    if hold[2] == terms[1] then
      table.remove(d.h.c, i)
      prolong(d, {now + terms[2], hold[2], hold[3], hold[4], math.max(hold[5] - keep, 0), hold[6]}, key)
      d.moved = true
      return true
    end
  end
  return false
end

-- Confirms a hold: it ends and stays charged, or goes on under other terms. Returns whether it exists.
local function confirm(d, terms, key)
  for i, hold in ipairs(d.h.c) do
    if hold[2] == terms[1] and hold[6] == EXPIRY_ROLLBACK then
      table.remove(d.h.c, i)
      if terms[3] ~= EXPIRY_ROLLBACK then
        prolong(d, {now + terms[2], hold[2], hold[3], hold[4], hold[5], terms[3]}, key)
      end
      d.moved = true
      return true
    end
  end
  return false
end

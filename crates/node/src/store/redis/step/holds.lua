-- Holds: the translation of crates/core/src/store/hold.rs, and of what a record does with them.
-- Terms of an operation: {hold ID, how long it lasts, on expiry, max_held}.
-- A record has six numbers for each hold, the first to end at the front: end, ID, when made, label, amount, on expiry.
-- Both outcomes of a draft share a hold, so a hold is replaced and never changed.

local function new_hold(ends, id, made, label, amount, on_expiry)
  return {ends = ends, id = id, made = made, label = label, amount = amount, on_expiry = on_expiry}
end

local function with_amount(hold, amount)
  return new_hold(hold.ends, hold.id, hold.made, hold.label, amount, hold.on_expiry)
end

local function holds_of(list)
  local holds = {}
  for i = 1, list and #list or 0, 6 do holds[#holds + 1] = new_hold(unpack(list, i, i + 5)) end
  return holds
end

local function list_of_holds(holds)
  local list = {}
  for i, hold in ipairs(holds) do
    local at = 6 * i - 6
    list[at + 1], list[at + 2], list[at + 3] = hold.ends, hold.id, hold.made
    list[at + 4], list[at + 5], list[at + 6] = hold.label, hold.amount, hold.on_expiry
  end
  return holds[1] and list
end

local function is_before(one, other)
  if one.ends ~= other.ends then return one.ends < other.ends end
  for _, field in ipairs({'id', 'made', 'label', 'amount', 'on_expiry'}) do
    if one[field] ~= other[field] then return one[field] < other[field] end
  end
  return false
end

local function sum_of(holds)
  local sum = 0
  for _, hold in ipairs(holds) do sum = sum + hold.amount end
  return sum
end

-- The wait until enough holds have ended for a cost, and for one more hold.
local function wait_for_holds(holds, cost, ceiling)
  local over, too_many = sum_of(holds) - ceiling + cost, #holds + 1 - HOLDS_MAX
  for _, hold in ipairs(holds) do
    over, too_many = over - hold.amount, too_many - 1
    if over <= 0 and too_many <= 0 then return max(hold.ends - now, 0) end
  end
  return 0
end

-- The amount of the reservations, and the wait until `missing` units of them have ended, or all.
local function status_of(holds, missing)
  local amount, wait = 0, 0
  for _, hold in ipairs(holds) do
    if hold.on_expiry ~= EXPIRY_ROLLBACK then
      if amount < missing then wait = max(hold.ends - now, 0) end
      amount = min(amount + hold.amount, COUNT_MAX)
    end
  end
  return amount, wait
end

-- Inserts a hold in order, if there is room for it. The record lives until the hold ends.
local function add_hold(r, hold)
  local holds = r.holds
  if #holds >= HOLDS_MAX then return false end
  local place = #holds + 1
  while place > 1 and not is_before(holds[place - 1], hold) do place = place - 1 end
  table.insert(holds, place, hold)
  r.expires = max(r.expires, hold.ends)
  return true
end

-- Removes the first hold with this ID, and returns it. With `must_roll_back`, only one that rolls back.
local function take_hold(holds, id, must_roll_back)
  for i, hold in ipairs(holds) do
    if hold.id == id and (not must_roll_back or hold.on_expiry == EXPIRY_ROLLBACK) then
      return table.remove(holds, i)
    end
  end
end

-- If the clock was set back to before a hold was made, the hold's time starts again.
local function follow_clock(holds)
  local is_back = false
  for i, hold in ipairs(holds) do
    if hold.made > now then
      holds[i] = new_hold(now + max(hold.ends - hold.made, 0), hold.id, now, hold.label, hold.amount, hold.on_expiry)
      is_back = true
    end
  end
  if is_back then table.sort(holds, is_before) end
end

-- Empties the reservations and places of a window and of earlier ones. Returns whether any had an amount.
local function empty_through(holds, label)
  local has_emptied = false
  for i, hold in ipairs(holds) do
    if hold.label <= label and hold.on_expiry ~= EXPIRY_ROLLBACK and hold.amount > 0 then
      holds[i], has_emptied = with_amount(hold, 0), true
    end
  end
  table.sort(holds, is_before)
  return has_emptied
end

-- Refunds a part of a hold, if the record still has its window. A rollback is a refund too: a sibling may have sent
-- the charge to other regions already.
local function refund_hold(r, rule, hold, amount)
  if hold.label > r.label or hold.label + 1 < r.label then return end
  if hold.made >= epoch or r.tag == ALL_EPOCHS then
    amount = refund(r, hold.label, amount)
  else
    -- A replica may have a hold that was settled. Its second refund must not free use of the present epoch.
    amount = refund_earlier_epochs(r, hold.label, amount)
  end
  if amount > 0 and rule and meter_of(r, rule) then rule.algorithm.refund_hold(r.meter, rule, amount, hold.made) end
end

-- Ends expired holds. Returns whether there was any. Holds from before this epoch stay charged, since the store may
-- have lost their settlement or confirmation.
local function expire_holds(r, rule)
  local holds = r.holds
  if not holds[1] or holds[1].ends > now then return false end
  r.holds = {}
  for _, hold in ipairs(holds) do
    if hold.ends > now then
      r.holds[#r.holds + 1] = hold
    elseif hold.on_expiry ~= EXPIRY_CHARGE and hold.made >= epoch then
      refund_hold(r, rule, hold, hold.amount)
    end
  end
  return true
end

-- Carries out a settlement, an extension, a confirmation or a restoration. Returns whether it passes.
local function change_hold(r, op)
  local work, terms = op.work, op.terms
  local ends, rolls_back = now + terms.lasts, terms.on_expiry == EXPIRY_ROLLBACK
  if work == RESTORE then
    for _, hold in ipairs(r.holds) do
      if hold.id == terms.id then return true end
    end
    return add_hold(r, new_hold(ends, terms.id, now, op.label, op.amount, terms.on_expiry))
  end
  local hold = take_hold(r.holds, terms.id, work == CONFIRM or work == SETTLE and rolls_back)
  if not hold then return false end
  local rest = max(hold.amount - op.amount, 0)
  if work == SETTLE then
    -- Under rights the store may have lost an earlier settlement of a hold from before this epoch.
    if not r.account or hold.made >= epoch then refund_hold(r, op.rule, hold, rest) end
  elseif work == EXTEND then
    add_hold(r, new_hold(ends, hold.id, hold.made, hold.label, rest, hold.on_expiry))
  elseif not rolls_back then
    add_hold(r, new_hold(ends, hold.id, hold.made, hold.label, hold.amount, terms.on_expiry))
  end
  return true
end

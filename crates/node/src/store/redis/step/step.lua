-- Any other command. All enforced operations pass, or nothing is charged.
--
-- The functions for each basis carry out an operation on the outcome `charged`. They return whether it passes, how much
-- it has refunded, and how long to wait if only the record shows that.

-- Whether the record can count a charge exactly, and has room for its hold if it needs one.
local function has_place(r, op)
  if op.work ~= CHARGE then return true end
  local used, refunded = counts_of(r, op.label)
  -- Without refunds, the limit's own ceiling keeps the count exact.
  if refunded > 0 and used + op.amount > COUNT_MAX then return false end
  return not op.terms or #r.holds < HOLDS_MAX and sum_of(r.holds) + op.amount <= op.terms.max_held
end

-- The time until there is room for the hold of a charge.
local function place_wait(r, op)
  return op.terms and wait_for_holds(r.holds, op.amount, op.terms.max_held) or 0
end

-- What counts as used, and how long until nothing does.
local function weigh(r, op)
  local rule = op.rule
  if rule then
    meter_of(r, rule)
    return min(rule.algorithm.used(r, rule), COUNT_MAX), rule.algorithm.reset(r, rule)
  elseif op.basis == PLACES then
    local last = r.holds[#r.holds]
    return sum_of(r.holds), last and max(last.ends - now, 0) or 0
  end
  -- The store does not know when the window ends.
  return op.request and own_net(r) or total(r, r.label), 0
end

-- Carries out an operation on a fixed window.
local function by_counts(r, op)
  local work, label = op.work, op.label
  if not has_place(r, op) then return false, 0, place_wait(r, op) end
  if work == REFUND then return true, refund(r, label, op.amount) end
  if work == REPORT or work == CHARGE and total(r, label) + max(op.amount, 1) <= op.max_used then
    charge(r, label, op.amount)
    return true, 0
  end
  return work == PEEK or work == LIFT, 0
end

-- Carries out an operation on a sliding window, a log or a bucket.
local function by_meter(d, op)
  local r, rule, work, cost, ceiling = d.charged, op.rule, op.work, op.amount, op.max_used
  local algorithm, meter = rule.algorithm, meter_of(r, rule)
  local passes, refunded, wait = work ~= TRANSFER, 0, 0
  if work == CHARGE then
    local needed, is_placed = max(cost, 1), has_place(r, op)
    if algorithm.has_room then
      passes = is_placed and algorithm.has_room(r, rule, needed, ceiling)
    else
      passes = is_placed and algorithm.used(r, rule) + needed <= ceiling
    end
    if passes then
      if rule.shapes then wait = algorithm.reset(r, rule) end
      if meter then algorithm.charge(meter, rule, cost, now) end
      charge(r, op.label, cost)
      d.moved = d.moved or cost > 0
    else
      wait = max(algorithm.wait(r, rule, needed, ceiling), is_placed and 0 or place_wait(r, op))
    end
  elseif work == REPORT then
    cost = max(min(cost, COUNT_MAX - counts_of(r, op.label), COUNT_MAX - algorithm.used(r, rule)), 0)
    if meter then algorithm.report(meter, rule, cost, now) end
    charge(r, op.label, cost)
    d.moved, wait = d.moved or cost > 0, algorithm.wait(r, rule, 1, ceiling)
  elseif work == REFUND then
    if cost == COUNT_MAX then
      -- A caller that is reset starts anew, whatever was used in earlier windows.
      r.meter, d.moved = meter and algorithm.meter(nil, rule), true
    end
    refunded = refund(r, op.label, cost)
    if refunded > 0 and meter then algorithm.refund(r.meter, rule, refunded, latest_use(rule)) end
    d.moved = d.moved or refunded > 0
  end
  if op.basis == BUCKET then
    -- A level is stored until it has drained. If the refill was slowed, even a refusal must make the record live
    -- longer: else the bucket is full too early.
    r.expires = max(r.expires, now + algorithm.reset(r, rule))
  end
  return passes, refunded, wait
end

-- Carries out an operation on a concurrency limit.
local function by_places(r, op)
  local work, cost = op.work, op.amount
  if work ~= CHARGE then return work == PEEK or work == LIFT or work == REFUND and cost == COUNT_MAX, 0, 0 end
  local fits = sum_of(r.holds) + max(cost, 1) <= op.max_used
  if fits and (op.terms or cost == 0) and has_place(r, op) then return true, 0, 0 end
  return false, 0, wait_for_holds(r.holds, max(cost, 1), op.max_used)
end

local function carry_out(d, op)
  if op.work == REFRESH then return true, 0, op.rule and 0 end
  if op.changes_hold or op.work == RESTORE then
    local passes = change_hold(d.charged, op)
    d.moved = d.moved or passes
    return passes, 0
  end
  if op.rule then return by_meter(d, op) end
  if op.basis == PLACES then return by_places(d.charged, op) end
  if not op.request then return by_counts(d.charged, op) end
  op.access = op.request.access
  return rights().spend(d, op, has_place)
end

-- The amount of the reservations whose end could make room for a refused charge, and the wait for them.
local function holds_in_the_way(r, op)
  if not r.holds[1] or op.basis == PLACES or op.request and not r.account then return 0 end
  local ceiling = op.request and rights().most(op.request, r.account) or op.max_used
  local over_limit = weigh(r, op) - ceiling + max(op.amount, 1)
  local over_cap = op.terms and sum_of(r.holds) - op.terms.max_held + op.amount or 0
  return status_of(r.holds, max(over_limit, over_cap, 1))
end

-- The reply to windows that do not fit. It has the newest window of each record, so that one retry is enough.
local function wrong_window()
  local reply = {WRONG_WINDOW, now, epoch}
  for _, op in ipairs(operations) do reply[#reply + 1] = read(op.key, op.caller, 0).label end
  return finish(reply, {})
end

-- Every operation is carried out on its draft.
local admitted, writes, has_changed, in_the_way = true, false, false, {}
for i, op in ipairs(operations) do
  local d, work, terms = draft_for(op), op.work, op.terms
  writes = writes or work ~= PEEK
  if d then
    local r = d.charged
    local passes, refunded, wait = carry_out(d, op)
    if work == CHARGE and passes and terms then
      add_hold(r, new_hold(now + terms.lasts, terms.id, now, op.label, op.amount, terms.on_expiry))
    elseif work == CHARGE and not passes then
      local amount, until_ended = holds_in_the_way(r, op)
      if amount > 0 then append(in_the_way, {i - 1, amount, until_ended}) end
    elseif work == REFUND and passes and op.amount == COUNT_MAX then
      -- A reset has refunded what is held. The end of a hold must not refund later use.
      local used, given_back = counts_of(r, op.label)
      if used <= given_back and empty_through(r.holds, op.label) then has_changed = true end
    end
    -- The next operation on this record may have another rule.
    keep_meter(r)
    local may_do_nothing = work == REFUND or work == CHARGE and op.amount == 0 and not terms
    has_changed = has_changed or passes and (refunded > 0 or not may_do_nothing)
    admitted = admitted and (passes or not op.enforce)
    op.draft, op.passes, op.wait = d, passes and 1 + refunded or 0, wait
  elseif work ~= LIFT and work ~= REFUND and work ~= RESTORE then
    -- Those three are left out instead: a window that takes no more requests needs no healing.
    return wrong_window()
  end
end

-- The command is decided: each draft has its outcome, and each operation its reply.
for _, d in pairs(drafts) do
  d.outcome = outcome_of(d, admitted)
  d.value = packed(d.outcome)
end
local reply, records, answer = {admitted and 1 or 0, now, epoch}, {}, {admitted and 1 or 0}
for i, op in ipairs(operations) do
  local r, detail = op.draft and op.draft.outcome, {NO_DETAIL}
  if op.wait then
    local used, reset = weigh(r, op)
    detail = {STATUS, used, op.wait, reset}
    -- As in the core, a further operation on a bucket finds the level that this one's rule has left.
    if op.basis == BUCKET then keep_meter(r) end
  end
  reply[#reply + 1] = op.passes or 0
  append(reply, op.access and {op.access} or detail)
  records[i] = not r and '' or (r.hold_list or op.basis == SLIDING_LOG) and packed(r, true) or op.draft.value
  if once then
    local used, refunded, others, _ = 0, 0, 0, nil
    if r then
      used, refunded = counts_in(r, op.label)
      _, others = total(r, op.label)
    end
    append(answer, {op.label, op.passes or 0, used, refunded, others, unpack(detail)})
  end
end
append(reply, in_the_way)

for key, d in pairs(writes and drafts or {}) do write(key, d.outcome, d.value, d.usual) end
if once then remember(answer, has_changed) end
return finish(reply, records)

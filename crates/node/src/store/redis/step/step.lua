-- A repeated request receives its first answer, unless it replaces the stored progress (compare-and-set).
local once, progress = FIXED > 3, nil
if once then
  local change = {}
  for i = ANSWER_ENDS + 2, FIXED do change[#change + 1] = args[i] end
  if change[1] then progress = {unpack(change, 1, 4)} end
  local value, fine, n = redis.call('GET', KEYS[#KEYS]), true, nil
  if value then fine, n = pcall(cmsgpack.unpack, value) end
  if value and (not fine or type(n) ~= 'table' or n[1] ~= 1) then
    return redis.error_reply('TIDEGATE record ' .. KEYS[#KEYS] .. ' is not an answer that Tidegate stored')
  end
  if (n and n[2] ~= args[4]) or (not n and change[5]) then
    begin()
    return cmsgpack.pack({IDEMPOTENCY_MISMATCH, now, epoch})
  end
  local stored = n and type(n[3]) == 'table' and n[3] or {}
  local replaces = stored[3] == 0 and stored[1] == change[5] and stored[2] == change[6]
  if n and not replaces then
    begin()
    local reply = {REPEATED, now, epoch, 0}
    -- A node that acts on a repeated answer must first record what the region has used.
    for _, start in ipairs(is_under_rights() and starts or {}) do
      local found, r, a = read(args[start + 1])
      if not found and r then return r end
      if not found or r[1] ~= args[start + 4] then r, a = {0, 0, 0}, nil end
      local list = a and {OPEN} or {}
      if a then
        list_account(a, list)
        list[#list + 1] = 0
      end
      for _, number in ipairs({1, r[2], r[3], #list}) do reply[#reply + 1] = number end
      for _, number in ipairs(list) do reply[#reply + 1] = number end
    end
    reply[4] = #reply - 4
    reply[#reply + 1] = #stored
    for _, number in ipairs(stored) do reply[#reply + 1] = number end
    for i = 4, #n do reply[#reply + 1] = n[i] end
    return cmsgpack.pack(reply)
  end
end

-- Whether anything was changed. If not, no idempotency record is written, unless the command brings its answer.
local has_answer = ANSWER_ENDS >= ANSWER
local acted = has_answer
local replies, in_the_way = {}, {}
local admitted = true
local writes = false

for i, start in ipairs(starts) do
  local o = {unpack(args, start + 1, start + FIELDS)}
  local key, work, cost, label = o[1], o[2] % WORKS, o[3], o[4]
  local rule, p, request, terms, more = 0, nil, nil, nil, start + FIELDS
  if o[2] >= WITH_HOLD then
    terms = {args[more + 1], args[more + 2], args[more + 3], args[more + 4]}
    o[2], o[12], more = o[2] % WITH_HOLD, o[12] - HOLD_FIELDS, more + HOLD_FIELDS
  end
  local places = o[2] - work == PLACES * WORKS
  if o[2] >= WORKS and not places then
    make_meters()
    rule = math.floor(o[2] / WORKS)
    local function n(f) return args[more + f] end
    p = {starts = n(1), length = n(2), before = n(3)}
    p.capacity, p.unit, p.drain, p.tick, p.shapes = n(4), n(5), n(6), n(7), n(8)
  elseif not places and o[12] > 0 then
    make_rights()
    request = request_of(more + 1, o[12])
  end
  if work ~= PEEK then writes = true end

  local renews = request and request.rule and work ~= LIFT and request.access == OPEN and request
  local changes_hold = work == SETTLE or work == EXTEND or work == CONFIRM
  local d, wrong = draft(key, label, o[5], o[6], rule, p, changes_hold, renews)
  if wrong then return wrong end
  -- A charge or peek needs the newest window: the counts before the previous one are lost, and a hold is always in the
  -- newest.
  local newest_only = rule == SLIDING_WINDOW and (work == CHARGE or work == REPORT or work == PEEK)
  if terms and (work == CHARGE or work == RESTORE) then newest_only = true end
  if d and newest_only and label ~= d.c[1] then d = nil end
  if d then
    if #d.h.l > 0 then lapse(d, 'l', rule, p) end
    if #d.h.c > 0 then lapse(d, 'c', rule, p) end
    local a = at(d.l, label)
    raise(d.l, a, o, d, 'l', rule, p)
    raise(d.c, a, o, d, 'c', rule, p)
    -- A record lives as long as its newest window or its last hold requires; an operation on the window before changes
    -- nothing.
    if label == d.l[1] and not changes_hold then
      local last = d.h.c[#d.h.c]
      d.expires = last and math.max(o[11], last[1]) or o[11]
    end

    local passes, access, measured, refunded = true, nil, nil, d.c[a + 1]
    local needed, has_place, place_wait, over_cap = math.max(cost, 1), true, 0, 0
    if work == CHARGE then
      has_place = d.c[a + 1] == 0 or d.c[a] + cost <= COUNT_MAX
      if terms then
        over_cap = sum_of(d.h.c) - terms[4] + cost
        has_place = has_place and #d.h.c < HOLDS_MAX and over_cap <= 0
        if not has_place then place_wait = waits_for(d.h.c, cost, terms[4]) end
      end
    end
    if work == SETTLE then
      passes = settle(d, terms, cost, rule, p)
    elseif work == EXTEND then
      passes = extend(d, terms, cost, o[1])
    elseif work == CONFIRM then
      passes = confirm(d, terms, o[1])
    elseif work == RESTORE then
      passes = false
      for _, hold in ipairs(d.h.c) do passes = passes or hold[2] == terms[1] end
      passes = passes or hold_by(d, o, terms, cost)
      d.moved = d.moved or passes
    elseif places then
      passes = work == PEEK or work == LIFT or (work == REFUND and cost == COUNT_MAX)
      local waits = 0
      if work == CHARGE then
        passes = (terms ~= nil or cost == 0) and has_place and sum_of(d.h.c) + needed <= o[7]
        if not passes then waits = waits_for(d.h.c, needed, o[7]) end
      end
      measured = {waits}
    elseif rule > 0 then
      local waits
      passes, waits = measure(d, o, work, rule, p, a, has_place, place_wait)
      measured = {waits, rule, p}
    elseif request then
      bring_up(d, o, request)
      -- What was renewed is no refund.
      refunded = d.c[a + 1]
      passes, access = spend(d, o, request, has_place), request.access
    elseif work == LIFT or work == PEEK then
      passes = true
    elseif work == CHARGE then
      passes = has_place and d.c[a] - d.c[a + 1] + needed <= o[7]
      if passes then d.c[a] = d.c[a] + cost end
      if not has_place then measured = {place_wait, false} end
    elseif work == REPORT then
      d.c[a] = math.min(d.c[a] + cost, COUNT_MAX)
    elseif work == REFUND then
      passes = true
      d.c[a + 1] = d.c[a + 1] + math.min(cost, math.max(d.c[a] - d.c[a + 1], 0))
    else
      passes = false
    end
    if passes and work == REFUND and cost == COUNT_MAX and d.c[a] <= d.c[a + 1] then
      -- A reset has refunded what is held: `Holds::empty_through`. Both outcomes share a hold, so it is replaced.
      for at_hold, hold in ipairs(d.h.c) do
        if hold[4] <= label and hold[6] ~= EXPIRY_ROLLBACK and hold[5] > 0 then
          d.h.c[at_hold], acted = {hold[1], hold[2], hold[3], hold[4], 0, hold[6]}, true
        end
      end
      table.sort(d.h.c, is_before)
    end
    if passes and work == CHARGE and terms then hold_by(d, o, terms, cost) end
    if not passes and work == CHARGE and #d.h.c > 0 and not places and (d.account or not request) then
      -- The reservations whose end could make room: `Record::holds_in_the_way`.
      local ceiling, net = rule == BUCKET and p.capacity or o[7], math.max(d.c[2] - d.c[3], 0)
      if request then ceiling = math.min(held_by(d.account, request.base), request.quantity) end
      if rule > 0 then net = math.min(used(d.c, meter(d, 'c', rule, p), rule, p), COUNT_MAX) end
      local amount, wait = status_of(d.h.c, math.max(net - ceiling + needed, over_cap, 1))
      for _, number in ipairs(amount > 0 and {i - 1, amount, wait} or {}) do in_the_way[#in_the_way + 1] = number end
    end
    if not passes and o[10] == 1 then admitted = false end
    -- Settling a hold raises the same count, but is no refund.
    local given = work == REFUND and d.c[a + 1] - refunded or 0
    local may_do_nothing = work == REFUND or (work == CHARGE and cost == 0 and not terms)
    acted = acted or passes and (given > 0 or not may_do_nothing)
    replies[i] = {key, label, passes, access, measured, given}
  elseif work == LIFT or work == REFUND or work == RESTORE then
    -- A window that is over needs no healing.
    replies[i] = {}
  else
    return relabel()
  end
end
begin()

for _, d in pairs(drafts) do
  -- The passing of time alone is not worth a write.
  if admitted and d.moved and d.meters then d.meters.l = d.meters.c end
  if admitted then d.l, d.h.l = d.c, d.h.c end
end
if writes then
  for key, d in pairs(drafts) do
    local r = d.l
    local value, account = packed_with(r, d.account, d.meters and d.meters.l or d.stored, d.h.l), d.account
    local empty = r[2] == 0 and r[3] == 0 and r[4] == 0 and r[5] == 0 and #d.h.l == 0
    if account then empty = empty and not (next(account.given) or next(account.received)) end
    local is_changed = value ~= d.found
    -- A refusal changes no value. But if the refill was slowed, the record must live longer: else the bucket is full
    -- too early. 10 ms cover the rounding of the time to live.
    if not is_changed and d.drains_late then
      is_changed = now + (redis.call('PTTL', KEYS[key]) + 10) * 1000 < d.expires
    end
    if is_changed and (d.found or not empty) then write(key, value, d.expires) end
  end
end

local reply = {admitted and 1 or 0, now, epoch}
for _, o in ipairs(replies) do
  local r, a = {0, 0}, 1
  if o[1] then
    r = drafts[o[1]].l
    a = at(r, o[2])
  end
  reply[#reply + 1] = o[3] and 1 + o[6] or 0
  reply[#reply + 1] = r[a]
  reply[#reply + 1] = r[a + 1]
  local list = {}
  local account = o[1] and drafts[o[1]].account
  if o[5] then
    local waits, rule, p = unpack(o[5])
    if rule then
      local m = meter(drafts[o[1]], 'l', rule, p)
      list = {math.min(used(r, m, rule, p), COUNT_MAX), waits, reset(r, m, rule, p)}
    elseif rule == false then
      list = {math.max(r[2] - r[3], 0), waits, 0}
    else
      local holds = drafts[o[1]].h.l
      local last = holds[#holds]
      list = {sum_of(holds), waits, last and math.max(last[1] - now, 0) or 0}
    end
  elseif o[4] or (account and o[2] == r[1]) then
    list = {o[4] or CLOSED}
    list_account(account and o[2] == r[1] and account or {given = {}, received = {}}, list)
    list[#list + 1] = 0
  end
  reply[#reply + 1] = #list
  for _, number in ipairs(list) do reply[#reply + 1] = number end
end
if once and args[3] ~= -1 and (admitted and acted or args[6] == 1) then
  local n = {1, args[4], progress or #starts, args[5], now}
  for i = ANSWER, ANSWER_ENDS do n[#n + 1] = args[i] end
  local from = 4
  if not has_answer then n[#n + 1] = reply[1] end
  for i, start in ipairs(has_answer and {} or starts) do
    local o = replies[i]
    n[#n + 1] = args[start + 4]
    for f = from, from + 2 do n[#n + 1] = reply[f] end
    -- The state of an account is not recorded.
    local count, kept = reply[from + 3], o[5] and 3 or 0
    n[#n + 1] = kept
    for f = 1, kept do n[#n + 1] = reply[from + 3 + f] end
    from = from + 4 + count
  end
  redis.call('SET', KEYS[#KEYS], cmsgpack.pack(n), 'PX', string.format('%.0f', args[3]))
end
for _, number in ipairs(in_the_way) do reply[#reply + 1] = number end
return cmsgpack.pack(reply)

-- Rights (bounded counter): the translation of `spend` in crates/core/src/store/step.rs, and of what it calls. Like those
-- of meters, these functions are created only for commands that need them.
local held_by, request_of, renew, carried, bring_up, spend
local function make_rights()
  if spend then return end
  local function total(amounts)
    local sum = 0
    for _, amount in pairs(amounts) do sum = math.min(sum + amount, COUNT_MAX) end
    return sum
  end

  function held_by(a, base)
    return math.max(math.min(base + total(a.received), COUNT_MAX) - total(a.given), 0)
  end

  -- Reads the request of `count` numbers that begins at args[c], and decides whether the store lets it spend.
  function request_of(c, count)
    local function n(i) return args[c + i] end
    local q = {limit = n(0), epoch = n(2), base = n(4), allowance = n(5), starts = n(6), first = n(7), quantity = n(8)}
    local i, counts_from = 9, q.starts
    q.given, i = row(n, i)
    q.received, i = row(n, i)
    if i < count then
      q.rule, q.period, q.term, q.at, q.kept = n(i), n(i + 1), n(i + 2), n(i + 3), n(i + 4)
      q.in_debt = n(i + 5) == 1
      if q.at < q.starts + q.period then counts_from = math.max(q.starts - q.term, 0) end
    end
    q.access = CLOSED
    if whole == '1' or (opens ~= '0' and counts_from >= tonumber(opens) - 1) then q.access = OPEN end
    local claimed, newest = n(3), tonumber(config or 0)
    local is_current = claimed >= newest or (q.starts < tonumber(from or 0) and claimed + 1 >= newest)
    local is_member = string.find(members, string.format(' %.0f ', n(1)), 1, true)
    if q.epoch ~= epoch or not is_current or not is_member then q.access = NOT_ADMITTED end
    return q
  end

  -- What counts as used when a term with this account ends.
  function carried(a, net)
    return math.min(math.max(net - total(a.received) + total(a.given), 0), COUNT_MAX)
  end

  -- The use and the rest of a bucket at a later time; see crates/core/src/algorithm/renewal.rs.
  local function drain(a, net, share, period, to)
    local progress = share * (to - a.at) + math.min(a.rest, period - 1)
    local drained = math.floor(progress / period)
    if drained >= net then return 0, 0 end
    return net - drained, math.min(math.max(progress - drained * period, 0), period - 1)
  end

  -- The use and the rest of a sliding window at a later time.
  local function slide(a, net, length, to)
    make_meters()
    local before, elapsed = math.fmod(a.at, length), math.fmod(to, length)
    local current, previous = math.max(net - part(a.rest, length - before, length), 0), a.rest
    local passed = (to - elapsed) - (a.at - before)
    if passed > 0 then current, previous = 0, passed == length and current or 0 end
    return math.min(net, current + part(previous, length - elapsed, length)), previous
  end

  -- The part of the use that a refund can take back.
  local function refundable(a, q, net)
    if q.rule ~= SLIDING_WINDOW then return net end
    make_meters()
    return math.max(net - part(a.rest, q.period - math.fmod(a.at, q.period), q.period), 0)
  end

  -- Shrinks the reservations of a window to `most` units together. Both outcomes share holds, so each is replaced.
  local function shrink(holds, label, most)
    for i = #holds, 1, -1 do
      local hold = holds[i]
      if hold[4] == label and hold[6] ~= EXPIRY_ROLLBACK then
        if hold[5] > most then holds[i] = {hold[1], hold[2], hold[3], label, most, hold[6]} end
        most = most - holds[i][5]
      end
    end
    if most == 0 then table.sort(holds, is_before) end
  end

  -- Renews the used rights of a draft with a mark until `to`, in a term that has begun at `start`.
  function renew(d, q, start, to)
    local a, net = d.account, d.l[2] - d.l[3]
    for _, hold in ipairs(d.h.l) do
      if hold[4] == d.l[1] and hold[6] == EXPIRY_ROLLBACK then net = net - hold[5] end
    end
    net = math.max(net, 0)
    if a.at < start then a.at, a.rest = start, q.rule == SLIDING_WINDOW and net or 0 end
    local left, held = net, math.min(held_by(a, q.base), q.quantity)
    if to > a.at and q.rule == BUCKET then
      local share = a.in_debt and held or math.max(held, net - q.allowance)
      left, a.rest = drain(a, net, share, q.period, to)
    elseif to > a.at then
      left, a.rest = slide(a, net, q.period, to)
    end
    a.at, a.in_debt = math.max(a.at, to), a.in_debt and left > held
    for _, holds in pairs(d.h) do shrink(holds, d.l[1], refundable(a, q, left)) end
    for _, r in ipairs({d.l, d.c}) do r[3] = r[3] + math.min(net - left, math.max(r[2] - r[3], 0)) end
  end

  local function account(d, q)
    d.account = d.account or {limit = q.limit, given = {}, received = {}}
    return d.account
  end

  -- Raises the use of rights that renew to `least`, and takes all of it as used at `time`.
  local function restart_renewal(d, q, least, time)
    local a = account(d, q)
    a.at, a.rest, a.in_debt = math.max(a.at or 0, time), 0, a.in_debt or q.in_debt
    d.l[2], d.c[2] = math.max(d.l[2], least), math.max(d.c[2], least)
  end

  -- Brings rights that renew up to the time of an operation: `Draft::bring_up`.
  function bring_up(d, o, q)
    if not q.rule then return end
    if o[4] ~= d.c[1] then
      if o[2] == LIFT then restart_renewal(d, q, carried(q, math.max(o[8] - o[9], 0)), q.starts + q.term) end
    elseif o[2] == LIFT or not account(d, q).at then
      restart_renewal(d, q, 0, q.at)
    elseif q.access == OPEN then
      renew(d, q, q.starts, q.at)
    end
  end

  -- Carries out an operation with the request `q`, and returns whether it passes.
  function spend(d, o, q, has_place)
    if o[4] ~= d.c[1] then return o[2] == PEEK or o[2] == LIFT end
    local a, passes = account(d, q), q.access == OPEN
    for known, more in pairs({[a.given] = q.given, [a.received] = q.received}) do
      for region, amount in pairs(more) do known[region] = math.max(known[region] or 0, amount) end
    end
    local net, held = d.c[2] - d.c[3], held_by(a, q.base)
    if o[2] == CHARGE then
      local after = net + math.max(o[3], 1)
      local beyond = after <= o[7] and q.allowance or 0
      if q.rule and q.kept > 0 then beyond = -q.kept end
      passes = passes and has_place and after <= math.min(held, q.quantity) + beyond
      if passes then d.c[2] = d.c[2] + o[3] end
    elseif o[2] == REPORT then
      -- Healing takes the maximum of counts, and would swallow a report into a closed store.
      if passes then d.c[2] = math.min(d.c[2] + o[3], COUNT_MAX) end
      if passes and a.at and o[3] > 0 and net + o[3] > math.min(held, q.quantity) then a.in_debt = true end
    elseif o[2] == TRANSFER then
      local before = a.given[o[7]] or 0
      local more = math.min(math.max(o[3] - before, 0), math.max(held - net, 0))
      if passes and more > 0 then a.given[o[7]] = before + more end
    elseif o[2] == REFUND then
      -- A store that has lost an idempotency record may receive the same refund twice.
      local kept = math.max(args[3], 0) * 1000
      local may_be_repeated = q.first == 0 and args[3] ~= 0 and math.max(now - q.epoch, 0) < kept
      if passes and not may_be_repeated then
        if q.rule and o[3] == COUNT_MAX then a.rest = 0 end
        d.c[3] = d.c[3] + math.min(o[3], refundable(a, q, math.max(net, 0)))
      end
      passes = true
    else
      passes = true
    end
    return passes
  end
end

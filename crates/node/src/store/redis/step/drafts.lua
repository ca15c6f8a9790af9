-- Drafts: the records of a command while the step works on them, by index into KEYS.
local drafts = {}

-- Where each operation's arguments begin in `args`.
local starts = {}
do
  local at = FIXED
  while at < #args do
    starts[#starts + 1] = at
    at = at + FIELDS + args[at + FIELDS]
  end
end

-- Whether any operation is on a limit under rights.
local function is_under_rights()
  for _, start in ipairs(starts) do
    local kind, more = args[start + 2], args[start + FIELDS]
    if kind % WITH_HOLD < WORKS and more > (kind >= WITH_HOLD and HOLD_FIELDS or 0) then return true end
  end
  return false
end

-- The reply to windows that do not fit: it has the newest window of each record.
local function relabel()
  local reply = {WRONG_WINDOW, now, epoch}
  for _, start in ipairs(starts) do
    local value, numbers = read(args[start + 1])
    if not value and numbers then return numbers end
    reply[#reply + 1] = value and numbers[1] or 0
  end
  begin()
  return cmsgpack.pack(reply)
end

-- The draft of a record in window `label`. Returns nil if the window fits neither the clock nor the record, and an
-- error besides if the record cannot be used. `renews` is the request under rights, if it may renew them.
local function draft(key, label, not_before, not_after, rule, p, settles, renews)
  if not settles and (now < not_before or now >= not_after) then return nil end
  local d = drafts[key]
  if not d then
    local value, numbers, account, stored, holds = read(key)
    if not value and numbers then return nil, numbers end
    local l, u, r, pu, pr = unpack(numbers or {label, 0, 0, 0, 0})
    d = {found = value, expires = nil, l = {l, u, r, pu, pr}, c = {l, u, r, pu, pr}, account = account}
    d.stored, d.moved = stored, false
    if holds then follow_clock(holds) end
    d.h = {l = holds or {}, c = {}}
    for i, hold in ipairs(d.h.l) do d.h.c[i] = hold end
    if stored or rule > 0 then d.meters = {} end
    -- The clock was set back. Both outcomes follow it, so that a refusal writes that as well.
    if stored and stored.at > now and rule > 0 then
      meter(d, 'l', rule, p)
      meter(d, 'c', rule, p)
    end
    drafts[key] = d
  end
  if settles then return d end
  local a = d.account
  if label > d.c[1] and a and a.at then
    -- Where rights renew, what is still used at the end of the old term is carried over.
    make_rights()
    local follows = label == d.c[1] + 1
    if follows and renews then renew(d, renews, math.max(renews.starts - renews.term, 0), renews.starts) end
    for _, r in ipairs({d.l, d.c}) do
      turn(r, label)
      if follows then r[2] = carried(a, math.max(r[4] - r[5], 0)) end
    end
    d.account = {limit = a.limit, given = {}, received = {}, at = 0, rest = 0, in_debt = a.in_debt}
  end
  -- An account ends with its window.
  if label > d.c[1] then d.account = nil end
  return turn(d.l, label) and turn(d.c, label) and d or nil
end

-- A floor plus the window's holds that no floor includes, since they may be rolled back.
local function with_uncounted(used, holds, label)
  if used == 0 then return 0 end
  for _, hold in ipairs(holds) do
    if hold[4] == label and hold[6] == EXPIRY_ROLLBACK then used = used + hold[5] end
  end
  return math.min(used, COUNT_MAX)
end

-- Raises an outcome's counts to the floors. Its meter takes the difference as used at the last possible instant.
local function raise(r, a, o, d, which, rule, p)
  local holds = d.h[which]
  if rule > 0 and a == 2 and p.before > 0 then
    local before = math.max(r[4] - r[5], 0)
    r[4] = math.max(r[4], with_uncounted(p.before, holds, o[4] - 1))
    local more = math.max(r[4] - r[5], 0) - before
    if more > 0 then
      lift(meter(d, which, rule, p), rule, p, more, math.min(p.starts, now))
      d.moved = true
    end
  end
  local before = r[a] - r[a + 1]
  local floor = o[8]
  if rule > 0 or o[12] == 0 then
    if #holds > 0 then floor = with_uncounted(floor, holds, o[4]) end
    -- A restored old record may have refunds that the floor has deducted already.
    if o[2] % WORKS == LIFT then floor = math.min(floor + r[a + 1], COUNT_MAX) end
  end
  if floor > r[a] then r[a] = floor end
  if o[9] > r[a + 1] then r[a + 1] = o[9] end
  if rule > 0 then
    local more = math.max(r[a] - r[a + 1], 0) - math.max(before, 0)
    if more > 0 then
      local used_by = a == 2 and now or math.min(p.starts + p.length, now)
      lift(meter(d, which, rule, p), rule, p, more, used_by)
      d.moved = true
    end
  end
end

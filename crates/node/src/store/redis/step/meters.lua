-- Meters: the translation of crates/core/src/algorithm, file by file. `p` is a rule's numbers. Each call creates
-- functions anew, so these are created only for commands that need them.
local part, meter, lift, refund, used, reset, measure
local function make_meters()
  if measure then return end
  -- Sliding window: the part of `previous` that counts while `left` of the window remains.
  function part(previous, left, length)
    local tick = math.ceil(length / 1048576)
    local all = math.floor(length / tick)
    left = math.min(math.ceil(left / tick), all)
    return math.floor(previous / all) * left + math.ceil((previous % all) * left / all)
  end

  local function left_of(p, time)
    return math.min(math.max(p.starts + p.length - time, 0), p.length)
  end

  -- The longest remaining time, up to `most`, at which `previous` counts no more than `room`.
  local function until_left(previous, room, most, length)
    if part(previous, most, length) <= room then return most end
    local tick = math.ceil(length / 1048576)
    local low, high = 0, math.ceil(most / tick)
    while high - low > 1 do
      local middle = low + math.floor((high - low) / 2)
      if part(previous, middle * tick, length) <= room then low = middle else high = middle end
    end
    return low * tick
  end

  -- Bucket: the level that remains after a time.
  local function drained(units, p, before, time)
    local ticks = math.max(math.floor(time / p.tick) - math.floor(before / p.tick), 0)
    if ticks >= math.ceil(units / p.drain) then return 0 end
    return units - ticks * p.drain
  end

  -- The time until this number of ticks have begun.
  local function after(ticks, p, time)
    if ticks == 0 then return 0 end
    return math.max(ticks * p.tick - time % p.tick, 0)
  end

  -- Drains for some ticks, and moves as much of the debt into the level as fits.
  local function repay(m, p, ticks)
    local full = p.capacity * p.unit
    local room = math.max(full - m.units, 0) + ticks * p.drain
    local repaid = math.min(math.floor(room / p.unit), m.debt)
    m.debt, m.units = m.debt - repaid, math.max(full - math.max(room - repaid * p.unit, 0), 0)
  end

  -- The time until the debt is repaid and the level has fallen to `units`.
  local function time_until(m, p, units)
    local ticks = math.ceil((math.max(m.units - units, 0) + m.debt * p.unit) / p.drain)
    if m.debt > 0 then ticks = math.min(ticks, math.floor(DRAINS_MAX / p.tick)) end
    return after(ticks, p, m.at)
  end

  -- Sliding log.
  local function forget(log, time, length)
    local old = 0
    while log[old + 1] and log[old + 1][1] + length <= time do old = old + 1 end
    if old == 0 then return log end
    local left = {}
    for i = old + 1, #log do left[#left + 1] = log[i] end
    return left
  end

  local function add(log, time, cost)
    local place = #log + 1
    while place > 1 and log[place - 1][1] >= time do place = place - 1 end
    if log[place] and log[place][1] == time then
      log[place][2] = log[place][2] + cost
    else
      table.insert(log, place, {time, cost})
    end
  end

  local function sum(log)
    local all = 0
    for _, entry in ipairs(log) do all = all + entry[2] end
    return all
  end

  local function copy(m)
    if not m then return nil end
    local log = m.log and {} or nil
    for i, entry in ipairs(m.log or {}) do log[i] = {entry[1], entry[2]} end
    return {at = m.at, units = m.units, unit = m.unit, debt = m.debt, log = log}
  end

  -- The current meter of a draft's outcome `l` or `c`. Sliding windows need none. If the clock was set back, the size
  -- of the step counts as passed; see `Meter::move_to`.
  function meter(d, which, rule, p)
    if rule == SLIDING_WINDOW then return {at = now} end
    local m = d.meters[which] or copy(d.stored)
    if not m then
      m = {at = now}
      if rule == BUCKET then m.units, m.unit, m.debt = 0, p.unit, 0 end
      if rule == SLIDING_LOG then m.log = {} end
    end
    d.meters[which] = m
    local before = m.at
    m.at = now
    if rule == SLIDING_LOG then
      if now < before then
        for _, entry in ipairs(m.log) do entry[1] = entry[1] - 2 * (before - now) end
      end
      m.log = forget(m.log, now, p.length)
    elseif rule == BUCKET then
      if m.unit ~= p.unit then m.units, m.unit = math.ceil(m.units * p.unit / m.unit), p.unit end
      m.units = math.min(m.units, p.capacity * p.unit)
      if m.debt == 0 then
        m.units = drained(m.units, p, math.min(before, now), math.max(before, now))
      else
        repay(m, p, math.abs(math.floor(now / p.tick) - math.floor(before / p.tick)))
      end
    end
    return m
  end

  -- Adds use that happened before some instant.
  function lift(m, rule, p, amount, used_by)
    if rule == SLIDING_LOG then
      add(m.log, used_by, amount)
      m.log = forget(m.log, m.at, p.length)
    elseif rule == BUCKET then
      local more = drained(math.min(amount, p.capacity) * p.unit, p, used_by, m.at)
      m.units = m.units + math.min(more, math.max(p.capacity * p.unit - m.units, 0))
    end
  end

  -- Refunds use from before some instant: of a bucket only what can still be in it. A log loses its oldest entries,
  -- or a hold's own entry and then older ones.
  function refund(m, rule, p, amount, used_by, of_hold)
    if rule == BUCKET then
      local of_debt = math.min(amount, m.debt)
      m.debt, amount = m.debt - of_debt, amount - of_debt
      local still_there = drained(p.capacity * p.unit, p, used_by, now)
      m.units = math.max(m.units - math.min(math.min(amount, p.capacity) * p.unit, still_there), 0)
    elseif rule == SLIDING_LOG then
      local log, place = m.log, 1
      if of_hold then
        place = 0
        while log[place + 1] and log[place + 1][1] <= used_by do place = place + 1 end
      end
      while amount > 0 and log[place] do
        local less = math.min(amount, log[place][2])
        amount, log[place][2] = amount - less, log[place][2] - less
        if log[place][2] == 0 then table.remove(log, place) end
        if of_hold then place = place - 1 end
      end
    end
  end

  -- What counts as used; `r` are the counts, `m` the meter.
  function used(r, m, rule, p)
    if rule == SLIDING_LOG then return sum(m.log) end
    if rule == BUCKET then return math.ceil(m.units / p.unit) + m.debt end
    return r[2] - r[3] + part(r[4] - r[5], left_of(p, m.at), p.length)
  end

  local function has_room(r, m, rule, p, cost, ceiling)
    if rule == BUCKET then
      return cost <= p.capacity and cost * p.unit <= math.max(p.capacity * p.unit - m.units, 0)
    end
    return used(r, m, rule, p) + cost <= ceiling
  end

  local function waits(r, m, rule, p, cost, ceiling)
    if rule == SLIDING_LOG then
      local over = math.max(sum(m.log) + cost - ceiling, 0)
      if over == 0 then return 0 end
      for _, entry in ipairs(m.log) do
        over = math.max(over - entry[2], 0)
        if over == 0 then return math.max(entry[1] + p.length - m.at, 0) end
      end
      return 0
    end
    if rule == BUCKET then
      local room = p.capacity * p.unit - math.min(cost, p.capacity) * p.unit
      return time_until(m, p, room)
    end
    local current, rest = r[2] - r[3], left_of(p, m.at)
    if current + cost <= ceiling then
      return rest - until_left(r[4] - r[5], ceiling - current - cost, rest, p.length)
    end
    local room = math.max(ceiling - cost, 0)
    return rest + p.length - until_left(current, room, p.length, p.length)
  end

  function reset(r, m, rule, p)
    if rule == SLIDING_LOG then
      local last = m.log[#m.log]
      return last and math.max(last[1] + p.length - m.at, 0) or 0
    end
    if rule == BUCKET then return time_until(m, p, 0) end
    local rest = left_of(p, m.at)
    if r[2] - r[3] > 0 then return rest + p.length end
    return r[4] - r[5] > 0 and rest or 0
  end

  -- Carries out an operation on a limit with a meter. `place_wait` is the wait until another hold fits. Returns whether
  -- the operation passes, and after which wait it would.
  function measure(d, o, work, rule, p, a, has_place, place_wait)
    local m, r, cost = meter(d, 'c', rule, p), d.c, o[3]
    local passes, wait = work ~= TRANSFER, 0
    if work == CHARGE then
      passes = has_place and has_room(r, m, rule, p, math.max(cost, 1), o[7])
      if passes then
        if rule == BUCKET and p.shapes == 1 then wait = reset(r, m, rule, p) end
        if rule == SLIDING_LOG and cost > 0 then add(m.log, m.at, cost) end
        if rule == BUCKET then m.units = m.units + cost * p.unit end
        r[a], d.moved = r[a] + cost, d.moved or cost > 0
      else
        wait = math.max(waits(r, m, rule, p, math.max(cost, 1), o[7]), place_wait)
      end
    elseif work == REPORT then
      cost = math.max(math.min(cost, COUNT_MAX - r[a], COUNT_MAX - used(r, m, rule, p)), 0)
      if rule == BUCKET then
        m.debt = m.debt + cost
        repay(m, p, 0)
      elseif rule == SLIDING_LOG and cost > 0 then
        add(m.log, m.at, cost)
        if #m.log > LOG_ENTRIES_MAX then
          local oldest = table.remove(m.log, 1)
          m.log[1][2] = m.log[1][2] + oldest[2]
        end
      end
      r[a], d.moved = r[a] + cost, d.moved or cost > 0
      wait = waits(r, m, rule, p, 1, o[7])
    elseif work == REFUND then
      if cost == COUNT_MAX then
        -- A caller that is reset starts anew, whatever was used in earlier windows.
        if rule == BUCKET then m.units, m.debt = 0, 0 elseif rule == SLIDING_LOG then m.log = {} end
        d.moved = true
      end
      local given = math.min(cost, math.max(r[a] - r[a + 1], 0))
      r[a + 1] = r[a + 1] + given
      d.moved = d.moved or given > 0
      if given > 0 then refund(m, rule, p, given, math.min(p.starts + p.length, now)) end
    end
    -- A level is stored until it has drained.
    if rule == BUCKET then
      local drained = now + reset(r, m, rule, p)
      d.expires, d.drains_late = math.max(d.expires or 0, o[11], drained), drained > o[11]
    end
    return passes, wait
  end
end

-- The sliding window log: crates/model/src/algorithm/sliding_log.rs. Parameters: {window start, window length}.
-- Its meter is {SLIDING_LOG, time of last read, shift, pages of entries (lists.lua), oldest first}.
-- Stored times are offset by the shift, so a backward clock step does not require rewriting them.
local function make_sliding_log()
  local kind = {letter = LOG_LETTER, size = USAGE_BYTES, empty = {'', 0, 0}}

  function kind.read(bytes, at)
    local time, amount = unpack_bytes(USAGE_FIELDS, bytes, at)
    return {time = time, amount = amount}
  end

  function kind.write(use)
    return pack(USAGE_FIELDS, use.time, use.amount)
  end

  function kind.tally(page, use, sign)
    page[SUM] = page[SUM] + sign * use.amount
  end

  local function amount_of(use)
    return use.amount
  end

  -- The number of uses up to an instant.
  local function count_until(log, instant)
    local time = instant + log.shift
    return log:count_while(function(use) return use.time <= time end)
  end

  local function forget_old(log, rule)
    log:drop_first(count_until(log, now - rule.length))
  end

  -- The time until a log entry expires, or 0 if there is none.
  local function time_left(log, rule, use)
    return use and max(use.time - log.shift + rule.length - now, 0) or 0
  end

  local function set_amount(log, index, use, amount)
    log:replace(index, 1, amount > 0 and {time = use.time, amount = min(amount, MAX_COUNT)})
  end

  local function add(log, _, cost, instant)
    if cost == 0 then return end
    local index, time = count_until(log, instant), instant + log.shift
    local use = index > 0 and log:get(index)
    if use and use.time == time then return set_amount(log, index, use, use.amount + cost) end
    log:replace(index + 1, 0, {time = time, amount = cost})
  end

  -- Adds usage regardless of the limit. A full log merges its two oldest entries, since the rest already exhaust any
  -- quota.
  local function report(log, rule, cost, instant)
    add(log, rule, cost, instant)
    if cost > 0 and log:total(LENGTH) > MAX_LOG_ENTRIES then
      local oldest, second = log:get(1), log:get(2)
      log:drop_first(1)
      set_amount(log, 1, second, oldest.amount + second.amount)
    end
  end

  return {
    charge = add,
    report = report,
    rule = function(parameters)
      return {starts = parameters[1], length = parameters[2]}
    end,
    meter = function(list, rule, record)
      local log = new_list(kind, record, list and list[LOG_PAGES])
      -- A backward clock step ages all usage by the size of the step.
      log.shift = log.pages[1] and list[LOG_SHIFT] + 2 * max(list[READ_AT] - now, 0) or 0
      forget_old(log, rule)
      return log
    end,
    list = function(log)
      return {SLIDING_LOG, now, log.shift, log.pages}
    end,
    used = function(record)
      return record.meter:total(SUM)
    end,
    wait = function(record, rule, cost, ceiling)
      local log = record.meter
      local over = log:total(SUM) + cost - ceiling
      return time_left(log, rule, over > 0 and log:reach(SUM, over, amount_of))
    end,
    reset = function(record, rule)
      return time_left(record.meter, rule, record.meter:last())
    end,
    -- The time of the refunded usage is unknown, so refund the oldest first.
    refund = function(log, _, amount)
      local use, index, rest = log:reach(SUM, amount, amount_of)
      if not use then return log:fill({}) end
      log:drop_first(index - 1)
      set_amount(log, 1, use, rest)
    end,
    -- Refund the hold's own entry first, then older ones. Newer entries belong to other requests.
    refund_hold = function(log, _, amount, made)
      for index = count_until(log, made), 1, -1 do
        local use = log:get(index)
        set_amount(log, index, use, use.amount - amount)
        amount = amount - use.amount
        if amount <= 0 then return end
      end
    end,
    merge = function(log, rule, growth, used_by)
      report(log, rule, growth, used_by)
      forget_old(log, rule)
    end,
  }
end

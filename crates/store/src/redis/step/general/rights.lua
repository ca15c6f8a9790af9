-- Rights (bounded counter): the translation of `spend` in crates/core/src/store/step.rs, and of renewal.rs beside it.
--
-- Parameters: {session, epoch of the request, configuration, base, allowance, start of the window, whether this is the
-- region's first epoch, quantity, floor of used, floor of refunded, account}. Where rights renew, these follow: the
-- algorithm, its period, the length of a term, the node's time, units to keep free, whether the region was in debt.
-- An account is the transfers given, then those received: how many, and the region and amount of each.
-- Where rights renew, a record's meter is their mark: {RENEWAL, time, rest, whether in debt}.
local function make_rights()
  local rights = {}

  -- Reads the account that begins at an index of a list. Returns it, and the index behind.
  local function account_at(list, at)
    local account = {given = {}, received = {}}
    for _, amounts in ipairs({account.given, account.received}) do
      for _ = 1, list[at] do
        if list[at + 2] > 0 then amounts[list[at + 1]] = list[at + 2] end
        at = at + 2
      end
      at = at + 1
    end
    return account, at
  end

  local function new_mark(at, rest, in_debt)
    return {at = at, rest = rest, in_debt = in_debt}
  end

  -- Gives a record its `account`, and its `mark` if it has one.
  function rights.unfold(record)
    local meter = record.meter_list
    record.account = account_at(record.account_list, 1)
    if not meter or meter[KIND] ~= RENEWAL then return end
    local _, at, rest, in_debt = unpack(meter)
    record.mark = new_mark(at, rest, in_debt == 1)
  end

  -- Turns a record's account and mark into the lists that are stored.
  function rights.fold(record)
    local list, mark = {}, record.mark
    for _, amounts in ipairs({record.account.given, record.account.received}) do
      local regions = {}
      for region in pairs(amounts) do regions[#regions + 1] = region end
      table.sort(regions)
      list[#list + 1] = #regions
      for _, region in ipairs(regions) do
        list[#list + 1] = region
        list[#list + 1] = amounts[region]
      end
    end
    record.account_list = list
    if mark then record.meter_list = {RENEWAL, mark.at, mark.rest, mark.in_debt and 1 or 0} end
  end

  local function sum(amounts)
    local all = 0
    for _, amount in pairs(amounts) do all = min(all + amount, COUNT_MAX) end
    return all
  end

  local function held_by(account, base)
    return max(min(base + sum(account.received), COUNT_MAX) - sum(account.given), 0)
  end

  -- The most that the region may use without an overdraft.
  function rights.most(request, account)
    return min(held_by(account, request.base), request.quantity)
  end

  -- What counts as used when a term with this account ends.
  local function carried(account, net)
    return min(max(net - sum(account.received) + sum(account.given), 0), COUNT_MAX)
  end

  -- Reads a request, and decides whether the store lets it spend.
  function rights.request(parameters)
    local session, made_for, claimed, base, allowance, starts, is_first, quantity, used, refunded = unpack(parameters)
    local account, at = account_at(parameters, 11)
    local request = {
      epoch = made_for, base = base, allowance = allowance, starts = starts, is_first_epoch = is_first == 1,
      quantity = quantity, floor_used = used, floor_refunded = refunded, account = account,
    }
    local counts_from = starts
    if parameters[at] then
      local basis, period, term, node_time, kept, in_debt = unpack(parameters, at, at + 5)
      request.renewal = {
        basis = basis, period = period, term = term, at = node_time, kept = kept, in_debt = in_debt == 1,
      }
      -- Early in a term, use of the term before still counts.
      if node_time < starts + period then counts_from = max(starts - term, 0) end
    end
    request.access = access_of(session, made_for, claimed, starts, counts_from)
    return request
  end

  -- The use and the rest of a bucket at a later time; see crates/core/src/algorithm/renewal.rs.
  local function drain(mark, net, share, period, to)
    local progress = share * (to - mark.at) + min(mark.rest, period - 1)
    local drained = math.floor(progress / period)
    if drained >= net then return 0, 0 end
    return net - drained, min(max(progress - drained * period, 0), period - 1)
  end

  -- The use and the rest of a sliding window at a later time.
  local function slide(mark, net, length, to)
    local before, elapsed = math.fmod(mark.at, length), math.fmod(to, length)
    local current, previous = max(net - weighted(mark.rest, length - before, length), 0), mark.rest
    local passed = (to - elapsed) - (mark.at - before)
    if passed > 0 then current, previous = 0, passed == length and current or 0 end
    return min(net, current + weighted(previous, length - elapsed, length)), previous
  end

  -- The use and the rest at a later time, if the region holds `share` units meanwhile.
  local function advance(renewal, mark, net, share, to)
    if to <= mark.at then return net, mark.rest end
    if renewal.basis == BUCKET then return drain(mark, net, share, renewal.period, to) end
    return slide(mark, net, renewal.period, to)
  end

  -- The mark of use that was carried over into a term that begins at `start`.
  local function carried_mark(renewal, net, start, in_debt)
    return new_mark(start, renewal.basis == SLIDING_WINDOW and net or 0, in_debt)
  end

  -- What other regions use in the newest window, by their entries.
  -- The store does not know their shares. A share is at least the use, so that is the rate at which a bucket drains.
  local function used_elsewhere(record, request)
    local renewal, start = request.renewal, request.starts
    if not renewal then return (select(2, total(record, record.window_id))) end
    local used, is_current = 0, {}
    for i = #record.entries, 1, -1 do
      local entry = record.entries[i]
      local net, at, rest, mark = net_of(entry), entry[AT] or 0, entry[REST] or 0, nil
      if entry[WINDOW_ID] == record.window_id then
        mark, is_current[entry[REGION]] = new_mark(max(at, start), rest), true
      elseif entry[WINDOW_ID] == record.window_id - 1 and not is_current[entry[REGION]] then
        -- A region without a request in this term still has the use that it will carry over.
        local left = advance(renewal, new_mark(max(at, start - renewal.term, 0), rest), net, net, start)
        net = max(left + (entry[GIVEN] or 0) - (entry[RECEIVED] or 0), 0)
        mark = carried_mark(renewal, net, start)
      end
      if mark then used = used + advance(renewal, mark, net, net, renewal.at) end
    end
    return used
  end

  -- The part of the use that a refund can take back.
  local function refundable(mark, renewal, net)
    if renewal.basis ~= SLIDING_WINDOW then return net end
    local left = renewal.period - math.fmod(mark.at, renewal.period)
    return max(net - weighted(mark.rest, left, renewal.period), 0)
  end

  local function set_mark(draft, mark)
    for _, record in ipairs(draft.outcomes) do record.mark = mark end
  end

  -- Renews the used rights of a draft with a mark until `to`, in a term that has begun at `start`.
  function rights.renew(draft, request, start, to)
    local record, renewal = draft.lifted, request.renewal
    local net, pages = own_net(record), record.holds and record.holds.pages
    -- A charge that is renewed and then rolled back would be freed twice.
    if pages then net = max(net - Holds.undecided(record.holds, record.window_id), 0) end
    local mark = record.mark
    if mark.at < start then mark = carried_mark(renewal, net, start, mark.in_debt) end
    local held = rights.most(request, record.account)
    -- Without a debt, use beyond the share is from before the limit was lowered. It must not take days to drain.
    local share = mark.in_debt and held or max(held, net - request.allowance)
    local left, rest = advance(renewal, mark, net, share, to)
    set_mark(draft, new_mark(max(mark.at, to), rest, mark.in_debt and left > held))
    for _, outcome in ipairs(draft.outcomes) do
      outcome.refunded = outcome.refunded + min(net - left, own_net(outcome))
      -- A settlement must not free units again that time has freed. Holds that the outcomes share shrink once.
      if pages and outcome ~= record and outcome.holds.pages == pages then
        outcome.holds.pages = record.holds.pages
      elseif pages then
        Holds.shrink(outcome.holds, outcome.window_id, refundable(outcome.mark, renewal, left))
      end
    end
  end

  -- Moves a record with an account to a later window. The account ends, and use that renews is carried over.
  function rights.enter_term(record, window_id)
    local account = window_id == record.window_id + 1 and record.account
    enter_window(record, window_id)
    record.account, record.account_list = nil, nil
    if not record.mark then return end
    if account then record.used = carried(account, max(record.previous_used - record.previous_refunded, 0)) end
    -- A mark before the term says that the use was carried over.
    record.account, record.mark = {given = {}, received = {}}, new_mark(0, 0, record.mark.in_debt)
  end

  -- Raises the use of rights that renew to `least`, and takes all of it as used at `at`.
  local function restart_renewal(draft, least, at, in_debt)
    local mark = draft.lifted.mark or new_mark(0, 0, false)
    set_mark(draft, new_mark(max(mark.at, at), 0, mark.in_debt or in_debt))
    for _, record in ipairs(draft.outcomes) do
      record.used, record.account = max(record.used, least), record.account or {given = {}, received = {}}
    end
  end

  -- Brings rights that renew up to the time of an operation.
  local function bring_up(draft, operation)
    local request, renewal = operation.request, operation.request.renewal
    if operation.window_id ~= draft.lifted.window_id then
      if operation.work ~= LIFT then return end
      -- The record may have begun its term without the use that is carried over.
      local used = carried(request.account, max(request.floor_used - request.floor_refunded, 0))
      restart_renewal(draft, used, request.starts + renewal.term, renewal.in_debt)
    elseif operation.work == LIFT or not draft.lifted.mark then
      restart_renewal(draft, 0, renewal.at, renewal.in_debt)
    elseif request.access == OPEN then
      rights.renew(draft, request, request.starts, renewal.at)
    end
  end

  local function refund_rights(draft, request, amount)
    local record, mark = draft.charged, request.renewal and draft.charged.mark
    local most = own_net(record)
    if mark and amount == COUNT_MAX then
      -- Without a rest, all use counts as recent: that is safe even if the command is refused.
      set_mark(draft, new_mark(mark.at, 0, mark.in_debt))
    elseif mark then
      most = refundable(mark, request.renewal, most)
    end
    record.refunded = record.refunded + min(amount, most)
    return min(amount, most)
  end

  -- The account of a draft, with the transfers that a request knows. They are recorded whether the command is admitted
  -- or not, so both outcomes share the account.
  local function account_with(draft, request)
    local account = draft.charged.account or {given = {}, received = {}}
    draft.charged.account, draft.lifted.account = account, account
    for row, amounts in pairs(request.account) do
      for region, known in pairs(amounts) do account[row][region] = max(account[row][region] or 0, known) end
    end
    return account
  end

  -- Whether a charge fits into the `most` that the region may use, or into an overdraft.
  local function fits(record, operation, most)
    local request = operation.request
    local after, kept = own_net(record) + max(operation.amount, 1), request.renewal and request.renewal.kept or 0
    if after <= most - kept then return true end
    -- Only an overdraft depends on the other regions' use.
    return kept == 0 and after <= most + request.allowance
      and after + used_elsewhere(record, request) <= operation.max_used
  end

  -- Carries out an operation. Returns whether it passes, and how much it has refunded.
  function rights.spend(draft, operation)
    local record, request, work, amount = draft.charged, operation.request, operation.work, operation.amount
    if request.renewal then bring_up(draft, operation) end
    if operation.window_id ~= record.window_id then return work == PEEK or work == LIFT, 0 end
    local account = account_with(draft, request)
    local net, most, is_open = own_net(record), rights.most(request, account), request.access == OPEN
    if work == CHARGE then
      local passes = is_open and fits(record, operation, most) and can_hold(record, operation)
      if passes then charge(record, operation.window_id, amount) end
      return passes, 0
    elseif work == REPORT then
      -- Healing takes the maximum of counts, and would swallow a report into a closed store.
      if not is_open then return false, 0 end
      local mark = record.mark
      if mark and amount > 0 and net + amount > most then set_mark(draft, new_mark(mark.at, mark.rest, true)) end
      charge(record, operation.window_id, amount)
      return true, 0
    elseif work == TRANSFER then
      local region = operation.max_used
      local before = account.given[region] or 0
      local more = min(amount - before, held_by(account, request.base) - net)
      if is_open and more > 0 then account.given[region] = before + more end
      return is_open, 0
    elseif work == REFUND then
      -- A store that has lost an idempotency record may receive the same refund twice.
      local may_be_repeated = not request.is_first_epoch and max(now - request.epoch, 0) < operation.repeats_for
      return true, is_open and not may_be_repeated and refund_rights(draft, request, amount) or 0
    end
    return work == PEEK or work == LIFT, 0
  end

  return rights
end

local made_rights
local function rights()
  made_rights = made_rights or make_rights()
  return made_rights
end

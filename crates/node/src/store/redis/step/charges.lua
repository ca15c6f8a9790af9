-- The usual command: one charge of a fixed window, a sliding window or a bucket for each record, without holds or
-- rights. It needs no drafts. Returns the reply. For any other command it returns nil, and has written nothing.
local function charge_each()
  local count = #args - FIRST_OPERATION + 1
  local charges, admitted, sliding, bucket = {}, true, nil, nil
  for i = 1, count do
    local key, work, label, expires, caller, quantity, cost, not_before, not_after, max_used, enforce, refused, basis,
      parameters, terms = unpack(args[FIRST_OPERATION + i - 1])
    -- A key that is out of order is that of an earlier operation.
    if key ~= 2 + i then return nil end
    if work ~= CHARGE or terms or basis and basis ~= SLIDING_WINDOW and basis ~= BUCKET then return nil end
    if now < not_before or now >= not_after then return nil end
    local r = read(key, caller, label)
    local stored = r.meter_list
    if r.account_list or r.hold_list or label < r.label then return nil end
    -- After the clock was set back, even a refusal must write the meter.
    if stored and (basis ~= BUCKET or stored[READ_AT] > now) then return nil end
    enter_epoch(r, present_tag)
    enter_window(r, label)
    -- `has_place` refuses a charge that cannot be counted exactly.
    if r.refunded > 0 and r.used + cost > COUNT_MAX then return nil end
    r.expires, r.refused = max(r.expires, expires), min(r.refused + refused, COUNT_MAX)
    if quantity > 0 then r.quantity = quantity end

    local needed, algorithm, rule, passes, wait = max(cost, 1), false, false, false, 0
    if basis == BUCKET then
      bucket = bucket or make_bucket()
      algorithm, rule = bucket, bucket.rule(parameters)
      r.meter = bucket.meter(stored, rule)
      passes = bucket.has_room(r, rule, needed, max_used)
      if passes and rule.shapes then wait = bucket.reset(r, rule) end
    elseif basis then
      sliding = sliding or make_sliding_window()
      algorithm, rule = sliding, sliding.rule(parameters)
      passes = sliding.used(r, rule) + needed <= max_used
    else
      passes = total(r, label) + needed <= max_used
    end
    if not passes and rule then wait = algorithm.wait(r, rule, needed, max_used) end
    if not passes and enforce == 1 then admitted = false end
    charges[i] = {key, r, passes, cost, algorithm, rule, wait, expires}
  end

  -- The two zeros are overwritten. They save the table from growing for the usual single charge.
  local reply, records = {admitted and 1 or 0, now, epoch, 0, 0}, {}
  local last = 3
  for i = 1, count do
    local key, r, passes, cost, algorithm, rule, wait, expires = unpack(charges[i])
    if admitted and passes and cost > 0 then
      r.used = min(r.used + cost, COUNT_MAX)
      if r.meter then
        bucket.charge(r.meter, rule, cost)
        r.meter_list = bucket.list(r.meter)
      end
    end
    local reset = rule and algorithm.reset(r, rule)
    -- A level is stored until it has drained, as in `by_meter`.
    if r.meter then r.expires = max(r.expires, now + reset) end
    records[i] = packed(r)
    write(key, r, records[i], expires)
    reply[last + 1], reply[last + 2], last = passes and 1 or 0, rule and STATUS or NO_DETAIL, last + 2
    if rule then
      reply[last + 1], reply[last + 2] = min(algorithm.used(r, rule), COUNT_MAX), wait
      reply[last + 3], last = reset, last + 3
    end
  end
  return finish(reply, records)
end

local usual_reply = not once and args[FIRST_OPERATION] and charge_each()
if usual_reply then return usual_reply end

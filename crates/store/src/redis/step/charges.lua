-- The fast path for charges: one charge per record, for windows and buckets without holds.
--
-- stream       the number of terms (terms.lua), the terms, and the commands
-- command      its offset among the fallbacks, its deadline, idempotency, the number of its values, and for each of
--              them a caller and a plan. Its keys are the hashes of the values, and then any idempotency record.
-- idempotency  0, or {the ms to keep its response, the beginning of that (response.lua)}
-- plan         a string with the indices of its terms in MessagePack
--
-- The result is whether the command was admitted, plus the original values, on which the node replays the core's step
-- to build the full reply. If any record is unusual, the general step decides instead.
-- A command that is not admitted loses its entry in `ids`.
local function charge_all(stream, first_key, ids)
  local all_terms, plans = {}, {}
  -- The callers of the current command for which there is no space, if any.
  local refused
  local offset, terms_count = read_values(stream, 1, 0)
  for i = 1, terms_count do offset, all_terms[i] = read_terms(stream, offset) end

  local function plan_of(indices)
    local plan = {cmsgpack.unpack(indices)}
    for i = 1, #plan do plan[i] = all_terms[plan[i]] or fall_back() end
    plans[indices] = plan
    return plan
  end

  -- Decides a command's values from `key` to `last_key`, and then writes them. `admitted` is the verdict so far. The
  -- last arguments are the offset behind this value's caller and plan, and those two. Returns the offset behind the last
  -- value, and the command's verdict.
  local function charge(key, last_key, index, admitted, next_offset, caller, indices)
    local hash, plan = KEYS[key], plans[indices] or plan_of(indices)
    local found, stored_expiry = read_value(hash, caller)
    results[index] = found

    local head = sub(found, 1, FIRST_RECORD - 1)
    local admits, value, expiry = charge_value(head, found, FIRST_RECORD, plan, not admitted)
    local verdict = admitted and admits
    if found == '' and value ~= '' and not parts().accepts_caller(hash, caller, #value) then refused = (refused or '') .. caller end
    if key < last_key then
      next_offset, verdict = charge(key + 1, last_key, index + 1, verdict, read_values(stream, 2, next_offset))
    elseif refused and verdict then
      -- Unwind before any value is written. The loop below reports the refused callers.
      error('no space')
    end
    if admitted and not verdict then
      -- The command is denied after all, so its charges are taken back before they are written.
      value, expiry = select(2, charge_value(head, found, FIRST_RECORD, plan, true))
    end

    if expiry > stored_expiry then value = pack(VALUE_HEAD, VALUE_VERSION, expiry) .. sub(value, #head + 1) end
    if value ~= found and value ~= head then write_value(hash, caller, value, stored_expiry, expiry) end
    return next_offset, verdict
  end

  -- Leaves retries to the general step, and saves the response to a first attempt if it is admitted.
  local function charge_once(idempotency, earlier_writes, key, last_key, ...)
    local request = KEYS[last_key + 1]
    if redis.call('GET', request) then fall_back() end
    response = {}
    local next_offset, admitted = charge(key, last_key, ...)
    if admitted then
      local stored = idempotency[2] .. cmsgpack.pack(now, 1) .. table.concat(response)
      local reply = redis.pcall('SET', request, stored, 'PX', idempotency[1])
      if not reply.err then
        writes = writes + 1
      elseif writes > earlier_writes then
        results.fault = reply
      else
        fall_back()
      end
    end
    return next_offset, admitted
  end

  local key, index, number = first_key, #results + 1, 0
  -- The offset is -1 after the last value.
  while offset >= 0 do
    local behind, fallback_at, deadline, idempotency, values, caller, indices = read_values(stream, 6, offset)
    local last_key, earlier_writes = key + values - 1, writes
    number = number + 1
    results[index], refused = 1, new_callers_of and new_callers_of(number)
    if refused then deadline = 0 end

    -- A late command gets the reply of the general step, unless it is refused.
    local is_done, admitted
    if now < deadline and idempotency == 0 then
      is_done, offset, admitted = pcall(charge, key, last_key, index + 1, true, behind, caller, indices)
    elseif now < deadline then
      is_done, offset, admitted = pcall(
        charge_once, idempotency, earlier_writes, key, last_key, index + 1, true, behind, caller, indices)
      response = nil
    end

    if is_done then
      if not admitted then
        results[index] = 0
        if ids then ids[number] = '' end
      end
      index = index + 1 + values
    else
      for later = index + values, index + 1, -1 do results[later] = nil end
      if writes > earlier_writes then
        -- Failing the whole call would hide that its earlier commands were applied.
        results[index] = {'PARTIAL' .. (type(offset) == 'table' and offset.err or tostring(offset))}
      else
        -- This includes a full server, which rejects a script's first write. The general step reports that for this command.
        results[index] = refused and {'NOSPACE' .. refused} or run_fallback(fallback_at)
        if ids and not (type(results[index][1]) == 'table' and results[index][1][1] == 1) then ids[number] = '' end
      end
      index = index + 1
      offset = values > 1 and read_values(stream, 2 * (values - 1), behind) or behind
    end
    key = last_key + (idempotency == 0 and 1 or 2)
  end
  return key
end

-- The usual command: one charge of a fixed window for each record, and no record has more than counts. It needs no
-- drafts, and so takes half the time. It returns the reply or an error. For any other command it returns nil, and has
-- written nothing.
local function charge_counts()
  local records = #KEYS - 1
  if args[3] ~= 0 or #args ~= FIXED + records * FIELDS then return nil end
  for start = FIXED, #args - 1, FIELDS do
    if args[start + 2] ~= CHARGE then return nil end
  end

  local charges, admitted = {}, true
  for i = 1, records do
    local start = FIXED + (i - 1) * FIELDS
    local key, _, cost, label, not_before, not_after, max_used, floor, floor_refunded, enforce, expires =
      unpack(args, start + 1, start + FIELDS)
    if now < not_before or now >= not_after then return nil end
    local found, r, account, meter, holds = read(key)
    if not found and r then return r end
    r = r or {label, 0, 0, 0, 0}
    if account or meter or holds or label < r[1] then return nil end
    turn(r, label)
    if floor > r[2] then r[2] = floor end
    if floor_refunded > r[3] then r[3] = floor_refunded end
    if r[3] > 0 and r[2] + cost > COUNT_MAX then return nil end
    local passes = r[2] - r[3] + math.max(cost, 1) <= max_used
    if not passes and enforce == 1 then admitted = false end
    charges[i] = {key, found, r, passes, cost, expires}
  end

  begin()
  local reply = {admitted and 1 or 0, now, epoch, 0, 0, 0, 0}
  for i = 1, records do
    local key, found, r, passes, cost, expires = unpack(charges[i], 1, 6)
    if admitted and passes then r[2] = r[2] + cost end
    local value = packed(r)
    if value ~= found and (found or r[2] > 0 or r[3] > 0) then write(key, value, expires) end
    reply[4 * i], reply[4 * i + 1], reply[4 * i + 2], reply[4 * i + 3] = passes and 1 or 0, r[2], r[3], 0
  end
  return cmsgpack.pack(reply)
end

local usual_reply = #KEYS > 1 and charge_counts()
if usual_reply then return usual_reply end

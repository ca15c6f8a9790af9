-- Records: how they are read, moved to a window, and written. Their formats are in arguments.lua.
--
-- A draft holds two outcomes: `l` raised to the floors, `c` also charged. Each is {label, used, refunded, previous
-- used, previous refunded}; a label is the number of a window. A record under rights also has its account: limit, given
-- by region, received by region; where rights renew also `at`, `rest` and `in_debt`, their mark.

local function turn(r, label)
  if label == r[1] or label + 1 == r[1] then return true end
  if label < r[1] then return false end
  if label == r[1] + 1 then
    r[4], r[5] = r[2], r[3]
  else
    r[4], r[5] = 0, 0
  end
  r[1], r[2], r[3] = label, 0, 0
  return true
end

-- Where the counts of window `label` begin in a record that has entered it.
local function at(r, label)
  if label == r[1] then return 2 end
  return 4
end

-- Reads amounts by region from a place in a list; returns them and the place behind.
local function row(list, i)
  local amounts = {}
  for _ = 1, list(i) do
    if list(i + 2) > 0 then amounts[list(i + 1)] = list(i + 2) end
    i = i + 2
  end
  return amounts, i + 1
end

-- The account at the end of a record of version 2.
local function account_of(n)
  local function at(i) return n[i] end
  local given, i = row(at, 8)
  local received, mark = row(at, i)
  local a = {limit = n[7], given = given, received = received}
  if n[mark] then a.at, a.rest, a.in_debt = n[mark], n[mark + 1] + 0, n[mark + 2] == 1 end
  return a
end

-- The meter at the end of a record of version 3.
local function meter_of(n)
  local m = {at = n[7]}
  if n[8] == BUCKET then
    m.units, m.unit, m.debt = n[9], n[10], n[11] or 0
  elseif n[8] == SLIDING_LOG then
    m.log = {}
    for i = 1, #n[9], 2 do m.log[#m.log + 1] = {n[7] - n[9][i], n[9][i + 1]} end
  end
  return m
end

-- A key as printable text: those of records contain arbitrary bytes.
local function shown(key)
  return (string.gsub(KEYS[key], '[^%w%p]', function(c) return string.format('\\x%02x', string.byte(c)) end))
end

-- The holds at the end of a record of version 4 to 6.
local function holds_of(list)
  local holds = {}
  for i = 1, #list, 6 do
    local hold = {}
    for f = 0, 5 do
      if type(list[i + f]) ~= 'number' then error('no number') end
      hold[f + 1] = list[i + f]
    end
    holds[#holds + 1] = hold
  end
  return holds
end

-- Reads a record: its five numbers, account, meter and holds. Returns nothing if there is none, and an error besides if
-- the key holds something else.
local function read(key)
  local value = redis.call('GET', KEYS[key])
  if not value then return nil end
  local label, now_used, used_before = string.match(value, '^(%d+)(%d%d%d%d)(%d%d%d%d)$')
  if label then return value, {tonumber(label), tonumber(now_used), 0, tonumber(used_before), 0} end
  local n = {pcall(cmsgpack.unpack, value)}
  local fine = table.remove(n, 1)
  local version, holds = n[1], nil
  if fine and (version == 4 or version == 5 or version == 6) then
    local list = table.remove(n)
    fine = type(list) == 'table'
    if fine then fine, holds = pcall(holds_of, list) end
    if fine then version = version - 3 end
  end
  if fine and (version == 1 or version == 2 or version == 3) then
    local list = version == 3 and n[8] == SLIDING_LOG and type(n[9]) == 'table' and n[9] or nil
    fine = #n == 6 or (version == 2 and #n >= 9) or (version == 3 and #n >= 8)
    for i = 1, #n do fine = fine and (type(n[i]) == 'number' or (i == 9 and list ~= nil)) end
    local read, account, meter = true, nil, nil
    if fine and version == 2 then read, account = pcall(account_of, n) end
    if fine and version == 3 then read, meter = pcall(meter_of, n) end
    if fine and read then return value, {n[2], n[3], n[4], n[5], n[6]}, account, meter, holds end
  end
  local what = fine and 'version ' .. tostring(version) or 'no version'
  return nil, redis.error_reply('TIDEGATE record ' .. shown(key) .. ' has ' .. what)
end

local function sorted(by_region)
  local regions = {}
  for region in pairs(by_region) do regions[#regions + 1] = region end
  table.sort(regions)
  return regions
end

-- Appends the transfers sent and received to a list, and the mark if there is one.
local function list_account(a, n)
  for _, amounts in ipairs({a.given, a.received}) do
    local regions = sorted(amounts)
    n[#n + 1] = #regions
    for _, region in ipairs(regions) do
      n[#n + 1] = region
      n[#n + 1] = amounts[region]
    end
  end
  if a.at then
    n[#n + 1] = a.at
    n[#n + 1] = a.rest
    if a.in_debt then n[#n + 1] = 1 end
  end
end

-- A record in decimal form, if it fits; see `arguments.lua`.
local function digits(r)
  if r[3] > 0 or r[5] > 0 or r[2] > 9999 or r[4] > 9999 or r[1] < 1 or r[1] > 9999999999 then return nil end
  return string.format('%.0f%04d%04d', r[1], r[2], r[4])
end

-- The bytes of a record without holds; `more` if holds will follow.
local function packed(r, a, m, more)
  if m then
    if m.units then
      local level = cmsgpack.pack(3, r[1], r[2], r[3], r[4], r[5], m.at, BUCKET, m.units, m.unit)
      return m.debt > 0 and level .. cmsgpack.pack(m.debt) or level
    end
    if not m.log then return cmsgpack.pack(3, r[1], r[2], r[3], r[4], r[5], m.at, SLIDING_WINDOW) end
    local list = {}
    for _, entry in ipairs(m.log) do
      list[#list + 1] = m.at - entry[1]
      list[#list + 1] = entry[2]
    end
    return cmsgpack.pack(3, r[1], r[2], r[3], r[4], r[5], m.at, SLIDING_LOG, list)
  end
  if not a then return not more and digits(r) or cmsgpack.pack(1, r[1], r[2], r[3], r[4], r[5]) end
  local n = {2, r[1], r[2], r[3], r[4], r[5], a.limit}
  list_account(a, n)
  return cmsgpack.pack(unpack(n))
end

-- The bytes of a record with its holds: another version, and the holds behind the rest. A version is one byte.
local function packed_with(r, a, m, holds)
  local value = packed(r, a, m, #holds > 0)
  if #holds == 0 then return value end
  local list = {}
  for _, hold in ipairs(holds) do
    for f = 1, 6 do list[#list + 1] = hold[f] end
  end
  return string.char(string.byte(value) + 3) .. string.sub(value, 2) .. cmsgpack.pack(list)
end

-- Writes a record. It keeps its expiry if `expires` is nil.
local function write(key, value, expires)
  if expires then
    redis.call('SET', KEYS[key], value, 'PXAT', math.ceil(expires / 1000))
  else
    redis.call('SET', KEYS[key], value, 'KEEPTTL')
  end
end

-- Load for wrk that reads each decision, and settles each reservation. The last line of its output is JSON.
--
--   wrk -t1 … -s bench/sizing.lua URL -- once|random FIRST LAST PATH BODY SETTLEMENT
--
-- $caller, $day and $ip in BODY identify a caller from FIRST up to, but excluding, LAST. `once` exits after the last caller.
-- A request to /v1/check/batch has 32 such bodies, and its response is not read.

local BATCH_CHECKS = 32

local is_once, first, callers, path, body, settlement, load_thread
local started, reservations = 0, {}
-- Global, so that `done` can read them from the load thread.
-- luacheck: globals decided denied degraded invalid
decided, denied, degraded, invalid = 0, 0, 0, 0

local function report(get)
   local format = '{"decided":%d,"denied":%d,"degraded":%d,"invalid":%d}'
   print(format:format(get("decided"), get("denied"), get("degraded"), get("invalid")))
end

-- The generator shares a core with Redis, so this avoids pattern matching for each check.
local function batch_requests()
   local template = body:gsub("%$caller", "%%d"):gsub("%$day", "%%02d")
   local checks = {}
   return function()
      for at = 1, BATCH_CHECKS do
         local caller = first + math.random(0, callers - 1)
         checks[at] = template:format(caller, 1 + caller % 28)
      end
      return wrk.format("POST", path, nil, '{"checks":[' .. table.concat(checks, ",") .. "]}")
   end
end

function setup(thread)
   load_thread = thread
end

function init(arguments)
   is_once = arguments[1] == "once"
   first = tonumber(arguments[2])
   callers = tonumber(arguments[3]) - first
   path, body, settlement = unpack(arguments, 4)
   math.randomseed(os.time())
   if path == "/v1/check/batch" then
      request, response = batch_requests(), nil
   end
end

function request()
   if reservations[1] then
      return wrk.format("POST", "/v1/settle", nil, settlement:format(table.remove(reservations)))
   end

   started = started + 1
   local caller = first + (is_once and started % callers or math.random(0, callers - 1))
   local ip = ("10.%d.%d.%d"):format(caller / 65536, caller / 256 % 256, caller % 256)
   return wrk.format("POST", path, nil, (body:gsub("%$(%a+)", { caller = caller, day = ("%02d"):format(1 + caller % 28), ip = ip })))
end

function response(status, _, text)
   local function has(part)
      return text:find(part, 1, true)
   end

   if status == 503 or has('"degraded":true') then
      degraded = degraded + 1
   elseif (status ~= 200 and status ~= 429) or has('"limits":[]') then
      invalid = invalid + 1
   elseif status == 200 and path == "/v1/reserve" and not has('"settled"') then
      table.insert(reservations, text:match('"reservation":"(.-)"'))
   else
      decided = decided + 1
      denied = denied + (status == 429 and 1 or 0)
   end

   if is_once and decided + invalid >= callers then
      report(function(name) return _G[name] end)
      os.exit(0) -- wrk itself always waits for the full duration
   end
end

function done()
   report(function(name) return load_thread:get(name) end)
end

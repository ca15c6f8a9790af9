-- Load for wrk: a gateway's checks, each with a random one of the bearer tokens in a file.
--
--   wrk … -s bench/tokens.lua URL -- FILE

local requests = {}

function init(arguments)
   for token in io.lines(arguments[1]) do
      requests[#requests + 1] = wrk.format("GET", "/v1/authorize/api/orders", { Authorization = "Bearer " .. token })
   end
end

function request()
   return requests[math.random(#requests)]
end

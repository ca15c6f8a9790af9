-- A stand-in for Kong 3 in nginx's Lua module. Comments name the Kong source file that each part models.

-- Longest prefix first. `strip_path` is on unless stated otherwise, as in Kong.
local ROUTES = {
    { prefix = "/members", service = {}, key_auth = true },
    { prefix = "/basic", service = {}, credential = { username = "eve" } },
    { prefix = "/whole", service = {}, strip_path = false },
    { prefix = "/shop", service = { path = "/v2" } },
    { prefix = "/jwt", service = {}, credential = { key = "issuer", algorithm = "HS256" } },
    { prefix = "/api", service = {} },
    { prefix = "/", service = {} },
}

local CONSUMERS_BY_KEY = {
    ["ann-key"] = { id = "ann", tags = { "tenant:acme", "tier:pro", "customer:acme", "billing_date:2026-03-17", "unrelated" } },
    ["bob-key"] = { id = "bob", tags = { "tenant:acme" } },
    ["eve-key"] = { id = "eve" },
}
local ANONYMOUS = { id = "anonymous" }

local A, CNAME, SRV = 1, 5, 33
local ZONE = {
    -- Nothing listens on the first address.
    ["nodes.test"] = {
        [A] = { { address = "127.0.0.2" }, { address = "127.0.0.1" } },
        [SRV] = { { target = "node-0.nodes.test", port = 9090 } },
    },
    ["alias.test"] = { [CNAME] = { { cname = "nodes.test" } } },
    ["alias-of-alias.test"] = { [CNAME] = { { cname = "alias.test" } } },
    ["loop.test"] = { [CNAME] = { { cname = "loop.test" } } },
}

local RESERVED = "!#$&'()*+,/:;=?@%[%]%%"

-- kong/tools/uri.lua: decodes all but reserved characters, resolves dot segments and merges slashes.
local function normalize(path)
    local decoded = path:gsub("%%(%x%x)", function(hex)
        local char = string.char(tonumber(hex, 16))
        return char:find("[" .. RESERVED .. "]") and "%" .. hex:upper() or char
    end)

    local segments = {}
    for segment in decoded:gmatch("[^/]+") do
        if segment == ".." then
            table.remove(segments)
        elseif segment ~= "." then
            table.insert(segments, segment)
        end
    end
    if decoded:find("/%.?%.?$") then
        table.insert(segments, "")
    end
    return "/" .. table.concat(segments, "/")
end

local function escape(path)
    return (path:gsub("[^%w%-._~" .. RESERVED .. "]", function(char)
        return ("%%%02X"):format(char:byte())
    end))
end

-- kong/router/atc.lua: a prefix need not end at a segment boundary.
local function find_route(path)
    for _, route in ipairs(ROUTES) do
        if path:sub(1, #route.prefix) == route.prefix then
            return route
        end
    end
end

-- kong/router/utils.lua, with `path_handling: v0`: drops one leading dot segment, and joins with one slash.
local function upstream_path(route, path)
    local base = route.service.path or ""
    if route.strip_path == false then
        return base .. path
    end

    local rest = path:sub(#route.prefix + 1):gsub("^%.%.?$", ""):gsub("^%.%.?/", "")
    if rest == "" and base ~= "" and path:sub(-1) ~= "/" then
        return base
    end
    return base .. "/" .. rest:gsub("^/", "")
end

-- kong/plugins/key-auth/handler.lua, with `hide_credentials` and `anonymous`.
local function authenticate()
    local key = ngx.var.http_x_api_key or ngx.var.arg_apikey
    ngx.req.clear_header("X-API-Key")

    local consumer = CONSUMERS_BY_KEY[key]
    ngx.ctx.consumer = consumer or ANONYMOUS
    ngx.ctx.credential = consumer and { id = consumer.id .. "-credential", key = key }
end

-- kong/pdk/response.lua: only a table becomes JSON. Without a body, nginx sends its HTML error page.
local function exit(status, body, headers)
    ngx.status = status
    for name, value in pairs(headers or {}) do
        ngx.header[name] = value
    end

    if type(body) == "table" then
        local members = {}
        for name, value in pairs(body) do
            table.insert(members, (type(value) == "number" and "%q:%d" or "%q:%q"):format(name, value))
        end
        body = "{" .. table.concat(members, ",") .. "}"
        ngx.header["Content-Type"] = ngx.header["Content-Type"] or "application/json; charset=utf-8"
    end
    if body then
        ngx.header["Content-Length"] = #body
        ngx.print(body)
    elseif (ngx.header["Content-Type"] or ""):find("^application/grpc") then
        ngx.header["Content-Length"] = 0
        ngx.print()
    end
    return ngx.exit(status)
end

-- kong/resty/dns/client.lua: keeps only records of the requested name and type, so an alias has no A records.
-- Without a type, it tries SRV records first, and follows aliases.
local function resolve(name, options)
    ngx.sleep(name == "unanswered.test" and 20 or 0.01)
    local records, qtype = ZONE[name], options and options.qtype
    if not records then
        return nil, "dns server error: 3 name error"
    elseif not qtype then
        return records[SRV] or records[A] or resolve(records[CNAME][1].cname)
    elseif not records[qtype] then
        return nil, "dns client error: 101 empty record received"
    end
    return records[qtype]
end

local function logger(level)
    return function(...)
        ngx.log(level, ...)
    end
end

_G.kong = {
    dns = { resolve = resolve },
    request = {
        get_method = ngx.req.get_method,
        get_headers = ngx.req.get_headers,
        get_host = function()
            return ngx.var.host
        end,
        get_path = function()
            return normalize(ngx.var.request_uri:match("^[^?]*"))
        end,
    },
    router = {
        get_service = function()
            return ngx.ctx.service
        end,
    },
    -- Tests set these fields of the context to stand in for `trusted_ips`, `real_ip_header` and a remote peer.
    ip = {
        is_trusted = function()
            return ngx.ctx.is_peer_trusted or false
        end,
    },
    client = {
        get_ip = function()
            return ngx.ctx.peer or ngx.var.remote_addr
        end,
        get_forwarded_ip = function()
            return ngx.ctx.real_ip or kong.client.get_ip()
        end,
        get_consumer = function()
            return ngx.ctx.consumer
        end,
        get_credential = function()
            return ngx.ctx.credential
        end,
    },
    response = {
        exit = exit,
        set_header = function(name, value)
            ngx.header[name] = value
        end,
    },
    log = {
        err = logger(ngx.ERR),
        warn = logger(ngx.WARN),
        notice = logger(ngx.NOTICE),
        set_serialize_value = function(name, value)
            ngx.var[name:gsub("%.", "_")] = value or "-"
        end,
    },
    ctx = setmetatable({}, {
        __index = function(_, namespace)
            ngx.ctx[namespace] = ngx.ctx[namespace] or {}
            return ngx.ctx[namespace]
        end,
    }),
}

-- Loads only the modules that the rockspec lists, so that an omission fails the tests.
local function install_rock(directory)
    local handler = assert(io.open(directory .. "/kong/plugins/tidegate/handler.lua"))
    local version = handler:read("*a"):match('VERSION = "(.-)"')
    handler:close()

    local rockspec = {}
    assert(loadfile(("%s/kong-plugin-tidegate-%s-1.rockspec"):format(directory, version), "t", rockspec))()
    for name, file in pairs(rockspec.build.modules) do
        package.preload[name] = assert(loadfile(directory .. "/" .. file))
    end
end

-- Fills in defaults, checks ranges and runs custom validators. The rest of Kong's schema library is not modeled.
local function apply_schema(config)
    package.loaded["kong.db.schema.typedefs"] = {}
    for _, entry in ipairs(require("kong.plugins.tidegate.schema").fields[2].config.fields) do
        local name, field = next(entry)
        if config[name] == nil then
            config[name] = field.default
        end
        if field.between then
            assert(field.between[1] <= config[name] and config[name] <= field.between[2], name .. " is out of range")
        end
        for _, element in ipairs(field.elements and config[name] or {}) do
            assert(field.elements.custom_validator(element))
        end
    end
    return config
end

local harness = {}

function harness.set_root_service_path(path)
    find_route("/").service.path = path
end

function harness.load_plugin(directory, config)
    install_rock(directory)
    harness.config = apply_schema(config)
    harness.plugin = require("kong.plugins.tidegate.handler")
end

-- kong/runloop/plugins_iterator.lua: passes each plugin its configurations.
function harness.init_worker()
    harness.plugin:configure({ harness.config })
end

-- kong/runloop/handler.lua: routes before the plugins run, and appends the query string after them.
function harness.access()
    local path = kong.request.get_path()
    local route = find_route(path)
    ngx.ctx.service = route.service
    ngx.var.upstream_uri = escape(upstream_path(route, path))

    if route.key_auth then
        authenticate()
    elseif route.credential then
        -- Other authentication plugins leave X-API-Key alone.
        ngx.ctx.consumer = CONSUMERS_BY_KEY["eve-key"]
        ngx.ctx.credential = route.credential
    end
    harness.plugin:access(harness.config)

    ngx.var.upstream_uri = ngx.var.upstream_uri .. ngx.var.is_args .. (ngx.var.args or "")
end

-- Makes the next `count` sends fail as they would on stale pooled sockets.
function harness.break_sends(count)
    local tcp = ngx.socket.tcp
    local function succeed()
        return 1
    end
    local function send()
        count = count - 1
        if count == 0 then
            ngx.socket.tcp = tcp
        end
        return nil, "broken pipe"
    end
    ngx.socket.tcp = function()
        return { settimeout = succeed, connect = succeed, getreusedtimes = succeed, close = succeed, send = send }
    end
end

function harness.header_filter()
    harness.plugin:header_filter(harness.config)
end

function harness.log()
    harness.plugin:log(harness.config)
end

return harness

-- Checks each request with a Tidegate node before Kong proxies it.

local nodes = require("kong.plugins.tidegate.nodes")
local request = require("kong.plugins.tidegate.request")

-- Runs after the authentication plugins, and before request-transformer.
local Tidegate = { PRIORITY = 900, VERSION = "0.7.0" }

local STORE_FAILURES = { store_unavailable = true, store_recovering = true, overload = true }
-- INVALID_ARGUMENT, UNAUTHENTICATED, RESOURCE_EXHAUSTED and UNAVAILABLE.
local GRPC_CODES = { [400] = "3", [401] = "16", [429] = "8", [503] = "14" }
local GRPC_INTERNAL = "13"
local LOG_INTERVAL_SECONDS = 10
local PROBLEM_JSON = "application/problem+json"
local FORWARDED_HEADERS = {
    "Retry-After", "RateLimit", "RateLimit-Policy", "X-RateLimit-Limit", "X-RateLimit-Remaining", "X-RateLimit-Reset",
}

local last_logged = {}

-- Responds in the caller's protocol. gRPC gets a "Trailers-Only" response, because its clients take a 429 for an outage.
-- `problem` is the body, as JSON or a table. Without one, the message is sent in Kong's usual format.
local function reject(status, message, problem, headers, pushback_ms)
    headers = headers or {}
    if not request.is_grpc() then
        headers["Content-Type"] = problem and PROBLEM_JSON
        return kong.response.exit(status, problem or { message = message }, headers)
    end

    headers["Content-Type"] = ngx.var.content_type:match("^[%w/+.-]+")
    headers["grpc-status"] = GRPC_CODES[status] or GRPC_INTERNAL
    headers["grpc-message"] = message
    headers["grpc-retry-pushback-ms"] = pushback_ms
    return kong.response.exit(200, nil, headers)
end

local function unavailable(retry_after, pushback_ms)
    local problem = {
        type = "about:blank",
        title = "Service Unavailable",
        status = 503,
        detail = "The rate limiter failed, please try again later.",
        request_id = request.id(),
    }
    local headers = { ["Retry-After"] = retry_after or "1", ["X-Request-ID"] = problem.request_id }
    return reject(503, problem.detail, problem, headers, pushback_ms or "1000")
end

local function is_log_due(topic)
    if ngx.now() - (last_logged[topic] or 0) < LOG_INTERVAL_SECONDS then
        return false
    end
    last_logged[topic] = ngx.now()
    return true
end

local function handle_failure(conf, failure)
    -- Clients can exhaust Kong's own resources, so that must not disable limits.
    local fail_open = conf.fail_open and not failure.is_local
    local mode = fail_open and "open" or "closed"

    kong.log.set_serialize_value("tidegate.reason", "failed_" .. mode)
    if is_log_due(mode) then
        kong.log.warn("no decision from Tidegate, failing ", mode, ": ", failure.message)
    end

    if not fail_open then
        return unavailable()
    end
end

-- Kong calls this when a worker starts and when the configuration changes. Early versions of Kong 3 never do.
function Tidegate:configure(confs)
    nodes.configure(confs or {})
end

function Tidegate:access(conf)
    -- A denial ends the request, so one that comes by again has been allowed, and charged.
    if kong.ctx.plugin.is_checked then
        return
    end
    kong.ctx.plugin.is_checked = true

    local header_lines, err = request.header_lines(conf)
    if not header_lines then
        return reject(400, err)
    end

    if conf.check_token then
        header_lines = header_lines .. "Tidegate-Check-Token: " .. conf.check_token .. "\r\n"
    end

    local response, failure = nodes.authorize(conf, header_lines .. "Tidegate-Wants-Receipt: 1\r\n")
    if not response then
        return handle_failure(conf, failure)
    end

    local headers = response.headers
    for _, name in ipairs({ "policy", "limit", "reason" }) do
        kong.log.set_serialize_value("tidegate." .. name, headers["tidegate-" .. name])
    end

    local denied = response.status ~= 200
    local reason = headers["tidegate-reason"]
    local pushback_ms = headers["grpc-retry-pushback-ms"]
    if denied and STORE_FAILURES[reason] then
        return unavailable(headers["retry-after"], pushback_ms)
    end

    if response.status == 403 and not reason and is_log_due("token") then
        kong.log.err("Tidegate rejected the check: set check_token to the token in listen.check_token_file")
    end

    local forwarded = {}
    for _, name in ipairs(FORWARDED_HEADERS) do
        forwarded[name] = headers[name:lower()]
    end
    kong.ctx.plugin.headers = forwarded
    kong.ctx.plugin.receipt = headers["tidegate-receipt"]

    if reason == "unknown_key" then
        local challenge = { ["WWW-Authenticate"] = headers["www-authenticate"], ["X-Request-ID"] = request.id() }
        return reject(401, "Unknown API key", headers["tidegate-problem"], challenge, pushback_ms)
    end

    if denied then
        local message = reason and "API rate limit exceeded" or "The rate limiter rejected the request as invalid"
        -- A denial is RESOURCE_EXHAUSTED, whichever `deny_status` the node uses.
        local status = reason and request.is_grpc() and 429 or response.status
        return reject(status, message, headers["tidegate-problem"], { ["X-Request-ID"] = request.id() }, pushback_ms)
    end
end

function Tidegate:header_filter()
    for name, value in pairs(kong.ctx.plugin.headers or {}) do
        kong.response.set_header(name, value)
    end
end

local function refund(_, conf, receipt, status)
    local err = nodes.redeem(conf, receipt, status)
    if err and is_log_due("refund") then
        kong.log.warn("a request with a free status is billed: ", err)
    end
end

-- Refunds the check if its receipt, such as `5xx.429.80fd`, lists the response's status. This phase has no sockets.
function Tidegate:log(conf)
    local receipt, status = kong.ctx.plugin.receipt, tostring(ngx.status)
    local function lists(text)
        return ("." .. receipt):find("." .. text .. ".", 1, true)
    end
    if receipt and (lists(status) or lists(status:sub(1, 1) .. "xx")) then
        local scheduled, err = ngx.timer.at(0, refund, conf, receipt, status)
        if not scheduled and is_log_due("refund") then
            kong.log.warn("a request with a free status is billed: ", err)
        end
    end
end

return Tidegate

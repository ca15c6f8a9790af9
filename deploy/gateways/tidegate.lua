-- Registers the HAProxy action `lua.tidegate`, the fetch `lua.tidegate_finish` and the service `lua.tidegate_grpc`.
-- See docs/recipes/gateways/haproxy.md.

local check_token = os.getenv("TIDEGATE_CHECK_TOKEN")

local response_headers = {
    ["retry-after"] = "txn.tidegate_retry_after",
    ["ratelimit"] = "txn.tidegate_ratelimit",
    ["ratelimit-policy"] = "txn.tidegate_ratelimit_policy",
    ["x-ratelimit-limit"] = "txn.tidegate_x_limit",
    ["x-ratelimit-remaining"] = "txn.tidegate_x_remaining",
    ["x-ratelimit-reset"] = "txn.tidegate_x_reset",
    ["www-authenticate"] = "txn.tidegate_challenge",
    ["x-request-id"] = "txn.tidegate_request_id",
    ["tidegate-receipt"] = "txn.tidegate_receipt",
    ["tidegate-policy"] = "txn.tidegate_policy",
    ["tidegate-limit"] = "txn.tidegate_limit",
    ["tidegate-reason"] = "txn.tidegate_reason",
    ["grpc-status"] = "txn.tidegate_grpc_status",
    ["grpc-message"] = "txn.tidegate_grpc_message",
    ["grpc-retry-pushback-ms"] = "txn.tidegate_grpc_pushback",
}

local function ask(path, headers)
    return core.httpclient():get({ url = "http://tidegate" .. path, dst = "abns@tidegate", headers = headers })
end

core.register_action("tidegate", { "http-req" }, function(txn)
    local request_id = txn.f:unique_id()
    local check_id = txn.f:uuid():gsub("-", "")

    -- The node sees only these headers.
    local headers = {
        -- `OPTIONS *` and `GET http://host` have no path.
        ["x-original-uri"] = { txn.f:pathq() or "/" },
        ["x-original-method"] = { txn.f:method() },
        ["x-forwarded-for"] = { txn.f:src() },
        ["x-forwarded-host"] = { txn.f:req_fhdr("host") },
        ["x-request-id"] = request_id and { request_id },
        ["tidegate-check-id"] = { check_id },
        ["tidegate-wants-receipt"] = { "1" },
        ["tidegate-check-token"] = check_token and { check_token },
    }
    local received = txn.http:req_get_headers()
    for _, name in ipairs({ "content-type", "traceparent", "tracestate" }) do
        headers[name] = received[name] and { received[name][0] }
    end
    -- The node rejects two keys. More could crash HAProxy.
    for _, name in ipairs({ "x-api-key", "authorization" }) do
        headers[name] = received[name] and { received[name][0], received[name][1] }
    end

    local response = ask("/v1/authorize", headers)
    if response.status >= 500 then
        -- This path does not bill what the first attempt has billed.
        response = ask("/v1/reauthorize", headers)
    end

    txn:set_var("txn.tidegate_status", response.status)
    -- This may be the site's own error page, whose headers are not meant for a request that fails open.
    if response.status >= 500 then
        return
    end

    if response.headers["tidegate-reason"] then
        txn:set_var("txn.tidegate_problem", response.body or "")
    end
    for name, variable in pairs(response_headers) do
        if response.headers[name] then
            txn:set_var(variable, response.headers[name][0])
        end
    end
end, 0)

-- Refunds the check if its receipt, such as `5xx.429.80fd`, lists the response's status.
-- It is a fetch, since HAProxy 2.6 runs no Lua action after its own error responses.
core.register_fetches("tidegate_finish", function(txn)
    local receipt, status = txn:get_var("txn.tidegate_receipt"), tostring(txn.f:status())
    local function lists(text)
        return ("." .. receipt):find("." .. text .. ".", 1, true)
    end
    if not (lists(status) or lists(status:sub(1, 1) .. "xx")) then
        return false
    end

    -- A fetch must not wait.
    core.register_task(function()
        core.httpclient():post({
            url = "http://tidegate/v1/refund",
            dst = "abns@tidegate",
            headers = { ["tidegate-check-token"] = check_token and { check_token } },
            body = ('{"receipt":"%s","status":%s}'):format(receipt, status),
        })
    end)
    return true
end)

-- Denies a gRPC call. With `http-request return`, a client that is still sending would get CANCELLED.
core.register_service("tidegate_grpc", "http", function(applet)
    applet:set_status(200)
    applet:add_header("content-type", "application/grpc")
    applet:add_header("content-length", "0")
    for _, name in ipairs({ "grpc-status", "grpc-message", "grpc-retry-pushback-ms" }) do
        applet:add_header(name, applet:get_var(response_headers[name]))
    end
    applet:start_response()
end)

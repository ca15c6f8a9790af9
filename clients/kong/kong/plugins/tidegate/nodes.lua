-- Sends checks to nodes, and tracks their health in each worker.

local address = require("kong.plugins.tidegate.address")
local names = require("kong.plugins.tidegate.names")

local PROBE_INTERVAL_SECONDS = 0.25
-- Probing stops for a node that no request has needed for this long: it may have left the configuration.
local PROBE_IDLE_SECONDS = 60
-- Below the node's idle timeout of 75 s.
local KEEPALIVE_MS = 60000
local MAX_IDLE_CONNECTIONS = 32
local MAX_RESPONSE_BYTES = 65536
local LOG_INTERVAL_SECONDS = 10
local LOOKUP_POLL_SECONDS = 0.005

-- In a blocked worker, a timer can fire before I/O that has long been ready is handled.
local GRACE_MS = 20
local GRACE_RETRIES = 2

-- Connection errors that implicate the node or the network. Any other, such as EMFILE, is this worker's own.
local REMOTE_ERRORS = {
    "refused", "reset", "closed", "broken pipe", "timeout", "timed out", "unreachable", "no route", "is down",
}

local M = {}

-- Addresses come and go with DNS. An entry matters only while a check or a probe refers to it.
local nodes_by_address = setmetatable({}, { __mode = "v" })
local next_index = 0
local last_retry_logged = 0

-- Also refreshes nginx's cached clock, from which socket timeouts are counted.
local function now()
    ngx.update_time()
    return ngx.now()
end

local function is_remote(err)
    for _, text in ipairs(REMOTE_ERRORS) do
        if err:find(text, 1, true) then
            return true
        end
    end
    return false
end

local function connect(node, timeout)
    for retries = 0, GRACE_RETRIES do
        local socket = ngx.socket.tcp()
        socket:settimeout(timeout)
        local started = now()
        local ok, err = socket:connect(node.host, node.port)
        if ok then
            return socket
        end

        local fired_late = err == "timeout" and (now() - started) * 1000 > timeout + GRACE_MS
        if not fired_late or retries == GRACE_RETRIES then
            return nil, err
        end
    end
end

-- Returns the socket on which a request was sent. Without a body it is a HEAD, whose response has none to parse.
local function send(node, conf, path, header_lines, body)
    local method = body and "POST " or "HEAD "
    local request = { method, path, " HTTP/1.1\r\nHost: ", node.host, "\r\n", header_lines, "\r\n", body }
    for retries = 0, MAX_IDLE_CONNECTIONS do
        local socket, connect_err = connect(node, conf.connect_timeout)
        if not socket then
            return nil, connect_err
        end

        local is_fresh = socket:getreusedtimes() == 0
        local sent, err = socket:send(request)
        if sent then
            return socket
        end
        socket:close()

        -- An incomplete request is not charged. Every pooled socket may be stale, so retry until one is fresh.
        if (is_fresh and retries > 0) or retries == MAX_IDLE_CONNECTIONS or err == "timeout" then
            return nil, err
        end
    end
end

local function read_head(socket, timeout)
    local deadline = now() + timeout / 1000
    local retries = 0
    local head = ""
    while #head < MAX_RESPONSE_BYTES do
        socket:settimeout(math.max(math.ceil((deadline - now()) * 1000), GRACE_MS))
        local data, err = socket:receiveany(MAX_RESPONSE_BYTES)
        if data then
            head = head .. data
            if head:find("\r\n\r\n", 1, true) then
                return head
            end
        elseif err == "timeout" and retries < GRACE_RETRIES then
            retries = retries + 1
        else
            return nil, err
        end
    end
    return nil, "response too large"
end

-- Reads the response, and releases the socket.
local function receive(socket, timeout, has_body)
    local head, err = read_head(socket, timeout)
    local status = head and head:match("^HTTP/1%.[01] (%d%d%d)")
    if not status then
        socket:close()
        return nil, err or "invalid HTTP response"
    end

    local headers = {}
    for name, value in head:gmatch("\n([^:\r]+): *([^\r]*)") do
        headers[name:lower()] = value
    end

    local unread = has_body and (tonumber(headers["content-length"]) or 0) - #head:match("\r\n\r\n(.*)") or 0

    -- A client can provoke a response after which the node hangs up. The next check must not inherit that socket.
    if headers["connection"] == "close" or unread > 0 and not socket:receive(unread) then
        socket:close()
    else
        socket:setkeepalive(KEEPALIVE_MS, MAX_IDLE_CONNECTIONS)
    end
    return { status = tonumber(status), headers = headers }
end

local function probe_until_up(_, node, conf)
    while not ngx.worker.exiting() and now() - node.last_needed < PROBE_IDLE_SECONDS do
        local socket = send(node, conf, "/healthz", "")
        if socket and receive(socket, conf.timeout) then
            kong.log.notice("Tidegate node ", node.host, ":", node.port, " is up")
            break
        end
        ngx.sleep(PROBE_INTERVAL_SECONDS)
    end
    node.down = false
end

local function mark_down(node, conf, cause)
    if node.down then
        return
    end

    -- Only a probe brings a node back, so the node stays in rotation if none can be started.
    local scheduled, err = ngx.timer.at(0, probe_until_up, node, conf)
    if not scheduled then
        kong.log.err("cannot probe Tidegate node ", node.host, ":", node.port, ": ", err)
        return
    end
    node.down = true
    kong.log.warn("Tidegate node ", node.host, ":", node.port, " is down: ", cause)
end

local function get_node(text)
    local node = nodes_by_address[text]
    if not node then
        node = assert(address.parse(text))
        node.last_response = 0
        node.responses = 0
        nodes_by_address[text] = node
    end
    node.last_needed = ngx.now()
    return node
end

-- Returns one node per address, so that a dead address does not take its whole name out of rotation.
local function list_nodes(conf)
    local nodes = {}
    local lookup_deadline = 0
    for _, text in ipairs(conf.nodes) do
        local configured = get_node(text)
        local hosts, pending_since = names.addresses(configured.host)
        for _, host in ipairs(hosts) do
            table.insert(nodes, get_node(host .. ":" .. configured.port))
        end
        if pending_since then
            lookup_deadline = math.max(lookup_deadline, pending_since + conf.connect_timeout / 1000)
        end
    end

    -- A worker that knows no address yet would fail open, so its first lookup gets as long as a connection does.
    if #nodes == 0 and now() < lookup_deadline then
        ngx.sleep(LOOKUP_POLL_SECONDS)
        return list_nodes(conf)
    end
    return nodes
end

local function await_decision(node, conf, socket)
    local sent_at = now()
    local response, err = receive(socket, conf.timeout)
    if not response then
        -- A node that is responding to other checks is not frozen. Responses in flight when it froze do not count.
        if err == "timeout" and node.last_response < sent_at + GRACE_MS / 1000 then
            mark_down(node, conf, err)
        end
        return nil, { message = err }
    end

    node.last_response = ngx.now()
    node.responses = node.responses + 1
    if response.status >= 500 then
        return nil, { message = "status " .. response.status }
    end
    return response
end

local function log_retry(cause)
    if ngx.now() - last_retry_logged >= LOG_INTERVAL_SECONDS then
        last_retry_logged = ngx.now()
        kong.log.warn("retrying on another Tidegate node: ", cause)
    end
end

-- Starts to resolve the nodes of these plugin configurations.
function M.configure(confs)
    local hosts = {}
    for _, conf in ipairs(confs) do
        for _, text in ipairs(conf.nodes) do
            hosts[assert(address.parse(text)).host] = true
        end
    end
    names.configure(hosts)
end

-- Returns a node's response as `{ status, headers }`, or nil and `{ message, is_local }`.
function M.authorize(conf, header_lines)
    local nodes = list_nodes(conf)
    local first = next_index
    next_index = next_index + 1

    local failure = { message = #nodes > 0 and "all nodes are down" or "no node has an address" }
    local retry_cause
    for index = first, first + #nodes - 1 do
        local node = nodes[index % #nodes + 1]
        if not node.down then
            local responses_before = node.responses
            -- The second path does not bill what the first attempt has billed.
            local path = retry_cause and "/v1/reauthorize" or "/v1/authorize"
            local socket, err = send(node, conf, path, header_lines)
            if socket then
                if retry_cause then
                    log_retry(retry_cause)
                end
                local response, cause = await_decision(node, conf, socket)
                if response then
                    return response
                end
                failure = failure.is_local and failure or cause

                -- One retry bounds the client's wait.
                if retry_cause then
                    break
                end
                retry_cause = cause.message
            elseif not is_remote(err) then
                failure = { message = err, is_local = true }
            elseif node.responses == responses_before then
                mark_down(node, conf, err)
            elseif not failure.is_local then
                failure = { message = err }
            end
        end
    end
    return nil, failure
end

-- Sends a receipt to one node after another, since it refunds only once. Returns an error message, or nil.
function M.redeem(conf, receipt, status)
    local body = ('{"receipt":"%s","status":%s}'):format(receipt, status)
    local token = conf.check_token and "Tidegate-Check-Token: " .. conf.check_token .. "\r\n" or ""
    local header_lines = token .. "Content-Length: " .. #body .. "\r\n"

    local failure = "all nodes are down"
    for _, node in ipairs(list_nodes(conf)) do
        if not node.down then
            local response
            local socket, err = send(node, conf, "/v1/refund", header_lines, body)
            if socket then
                response, err = receive(socket, conf.timeout, true)
            end
            if response and response.status < 500 then
                return response.status ~= 200 and "status " .. response.status or nil
            end
            failure = err or "status " .. response.status
        end
    end
    return failure
end

return M

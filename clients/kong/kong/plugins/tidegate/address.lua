-- Parses the entries of `config.nodes`.

local DEFAULT_PORT = 8080

local M = {}

-- Returns `{ host, port }`, or nil and an error message.
function M.parse(text)
    local host, port = text:match("^(.+):(%d+)$")
    host = host or text
    port = tonumber(port or DEFAULT_PORT)

    local valid_host = host:match("^[%w._-]+$") or host:match("^%[[%x:.]+%]$")
    if not valid_host or port < 1 or port > 65535 then
        return nil, ("expected host, host:port or [IPv6]:port, got %q"):format(text)
    end
    return { host = host, port = port }
end

return M

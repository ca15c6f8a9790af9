-- Stands in for Kong: the functions that the plugin in docs/recipes/gateways/kong.md calls, in nginx's Lua module.
-- Each has the behaviour that Kong documents for it.

return {
    request = {
        get_method = ngx.req.get_method,
        get_raw_path = function()
            return (ngx.var.request_uri:gsub("?.*", ""))
        end,
        get_headers = function()
            return ngx.req.get_headers()
        end,
    },
    client = {
        get_forwarded_ip = function()
            return ngx.var.remote_addr
        end,
        get_consumer = function()
            return nil
        end,
    },
    response = {
        set_header = function(name, value)
            ngx.header[name] = value
        end,
        exit = function(status, body)
            ngx.status = status
            ngx.say(body or "")
            return ngx.exit(status)
        end,
    },
    log = {
        warn = function(...)
            ngx.log(ngx.WARN, ...)
        end,
        set_serialize_value = function(name, value)
            ngx.var[name:gsub("%.", "_")] = value or "-"
        end,
    },
    ctx = {
        plugin = setmetatable({}, {
            __index = function(_, name)
                return ngx.ctx[name]
            end,
            __newindex = function(_, name, value)
                ngx.ctx[name] = value
            end,
        }),
    },
}

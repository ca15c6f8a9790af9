-- Resolves the host names of nodes in the background, in each worker.

-- Kong's DNS cache answers most of these lookups.
local REFRESH_SECONDS = 1
-- Lookups stop for a name that is not known to be configured, once no request has needed it for this long.
local IDLE_SECONDS = 60
-- Kong would try SRV records first. Headless Kubernetes Services have them, and they hold no addresses.
local TYPE_A = 1
local TYPE_CNAME = 5
-- Aliases can form a loop.
local MAX_ALIASES = 8

local M = {}

local entries = {}
local configured = {}

-- Returns one field of each of a name's records of this type, and the error if there is one.
local function query(name, qtype, field)
    local ok, records, err = pcall(kong.dns.resolve, name, { qtype = qtype })
    if not ok then
        return {}, records
    end

    local values = {}
    for _, record in ipairs(records or {}) do
        if record[field] then
            table.insert(values, record[field])
        end
    end
    return values, err
end

-- Asked for A records, Kong's default DNS client drops those of an alias's target, so aliases are followed here.
local function look_up(name)
    for _ = 0, MAX_ALIASES do
        local addresses, err = query(name, TYPE_A, "address")
        if #addresses > 0 then
            return addresses
        end

        name = query(name, TYPE_CNAME, "cname")[1]
        if not name then
            return {}, err or "no A record"
        end
    end
    return {}, "more than " .. MAX_ALIASES .. " CNAME records in a row"
end

local function refresh_while_needed(_, name, entry)
    while not ngx.worker.exiting() and (configured[name] or ngx.now() - entry.last_needed < IDLE_SECONDS) do
        local addresses, err = look_up(name)
        -- The nodes are likely to outlive a DNS outage, so a failure keeps the last addresses.
        if #addresses > 0 then
            entry.addresses = addresses
        elseif not entry.is_failing then
            kong.log.warn("cannot resolve Tidegate node ", name, ": ", err)
        end
        entry.is_failing = #addresses == 0
        entry.pending_since = nil
        ngx.sleep(REFRESH_SECONDS)
    end
    entries[name] = nil
end

-- Returns the last known addresses of a host without waiting. During its first lookup, also returns when that began.
function M.addresses(host)
    if host:find("^[%d.]+$") or host:find("^%[") then
        return { host }
    end

    local entry = entries[host]
    if not entry then
        entry = { addresses = {}, pending_since = ngx.now() }
        local scheduled, err = ngx.timer.at(0, refresh_while_needed, host, entry)
        if not scheduled then
            kong.log.err("cannot resolve Tidegate node ", host, ": ", err)
            return {}
        end
        entries[host] = entry
    end
    entry.last_needed = ngx.now()
    return entry.addresses, entry.pending_since
end

-- Keeps this set of hosts resolved, whether or not requests arrive.
function M.configure(hosts)
    configured = hosts
    for host in pairs(hosts) do
        M.addresses(host)
    end
end

return M

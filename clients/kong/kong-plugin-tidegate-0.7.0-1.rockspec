rockspec_format = "3.0"
package = "kong-plugin-tidegate"
version = "0.7.0-1"

source = {
    url = "git+https://tidegate.invalid/tidegate",
    tag = "v0.7.0",
    dir = "tidegate/clients/kong",
}

description = {
    summary = "Enforces Tidegate rate limits in Kong Gateway 3",
    license = "MIT OR Apache-2.0",
}

dependencies = { "lua >= 5.1" }

build = {
    type = "builtin",
    modules = {
        ["kong.plugins.tidegate.address"] = "kong/plugins/tidegate/address.lua",
        ["kong.plugins.tidegate.handler"] = "kong/plugins/tidegate/handler.lua",
        ["kong.plugins.tidegate.names"] = "kong/plugins/tidegate/names.lua",
        ["kong.plugins.tidegate.nodes"] = "kong/plugins/tidegate/nodes.lua",
        ["kong.plugins.tidegate.request"] = "kong/plugins/tidegate/request.lua",
        ["kong.plugins.tidegate.schema"] = "kong/plugins/tidegate/schema.lua",
    },
}

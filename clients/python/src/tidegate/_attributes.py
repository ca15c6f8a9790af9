"""The attributes that middlewares send."""

import re
from collections.abc import Mapping
from ipaddress import IPv6Address, IPv6Network
from urllib.parse import quote

Key = str | Mapping[str, str | None] | None


def request_attributes(route: str, method: str, ip: str | None, key: Key) -> dict[str, str]:
    """Combines a request's own attributes with the result of the option `key`."""
    if key is None or isinstance(key, str):
        key = {"api_key": key}
    if not isinstance(key, Mapping):
        raise TypeError(f"key must return a string, a mapping or None, not {type(key).__name__}")
    # Policies have routes as they are in a URL, so that they fit gateways and all clients.
    route = quote(route, safe="/!$&'()*+,;=:@", errors="replace")
    own = {"route": route, "method": method, "ip": ip}
    return {
        name: bare_address(value) if name == "ip" else value
        for name, value in (*own.items(), *key.items())
        if value is not None and value != ""
    }


def bare_address(ip: str) -> str:
    """Removes the zone and the port. A port from a proxy would make each connection a new caller.

    An IPv6 address stays whole for `match`. The node itself counts it by network.
    """
    return re.sub(r"^\[(.*)\](?::\d+)?$|^([\d.]+):\d+$", r"\1\2", ip).partition("%")[0]


def network_of(ip: str) -> str:
    """Returns the /64 of an IPv6 address, since one customer often has all of it."""
    ip = bare_address(ip)
    try:
        address = IPv6Address(ip)
    except ValueError:
        return ip
    return str(address.ipv4_mapped or IPv6Network((int(address), 64), strict=False))

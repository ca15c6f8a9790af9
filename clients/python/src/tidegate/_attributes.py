"""The attributes that middlewares send."""

import re
from collections.abc import Mapping
from ipaddress import IPv4Address, IPv6Address, IPv6Network
from typing import Any, TypeGuard
from urllib.parse import quote
from uuid import UUID

NAT64_PREFIX = IPv6Network("64:ff9b::/96")

Value = str | int | UUID | None
Key = Value | Mapping[str, Value]


def request_attributes(route: str, method: str, ip: str | None, key: Key) -> dict[str, str]:
    """Combines a request's own attributes with the result of the option `key`."""
    if key is None or isinstance(key, str) or _is_id(key):
        key = {"api_key": key}
    if not isinstance(key, Mapping):
        raise TypeError(
            f"key must return a string, an int, a UUID, a mapping or None, not {type(key).__name__}"
        )
    given: dict[str, Any] = {k: str(v) if _is_id(v) else v for k, v in key.items()}
    # Policies have routes as they are in a URL, so that they fit gateways and all clients.
    route = quote(route, safe="/!$&'()*+,;=:@", errors="replace")
    own = {"route": route, "method": method.upper(), "ip": ip}
    return {
        name: bare_address(value) if name == "ip" else value
        for name, value in (*own.items(), *given.items())
        if value is not None and value != ""
    }


def _is_id(value: object) -> TypeGuard[int | UUID]:
    """Whether a value is an int or a UUID. A bool is an int too, but identifies no caller."""
    return isinstance(value, int | UUID) and not isinstance(value, bool)


def bare_address(ip: str) -> str:
    """Removes the zone and the port. A port from a proxy would make each connection a new caller.

    An IPv6 address stays whole for `match`. The node itself counts it by network.
    """
    with_port = r"(?i)^\[(.*)\](?::\d+)?$|^(?:::ffff:)?(\d+\.\d+\.\d+\.\d+):\d+$"
    return re.sub(with_port, r"\1\2", ip).partition("%")[0]


def network_of(ip: str) -> str:
    """Returns the /64 of an IPv6 address, since one customer often has all of it."""
    ip = bare_address(ip)
    try:
        address = IPv6Address(ip)
    except ValueError:
        return ip
    if address in NAT64_PREFIX:  # All IPv4 customers behind NAT64 share one /64 (RFC 6052).
        return str(IPv4Address(address.packed[-4:]))
    return str(address.ipv4_mapped or IPv6Network((int(address), 64), strict=False))

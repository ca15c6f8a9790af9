"""The attributes that middlewares send."""

import re
from collections.abc import Mapping
from urllib.parse import quote
from uuid import UUID

Value = str | int | UUID | None
Key = Value | Mapping[str, Value]


def request_attributes(route: str, method: str, ip: str | None, key: Key) -> dict[str, str]:
    """Combines a request's own attributes with the result of the `key` option."""
    # Policies use percent-encoded routes, so that gateways and all clients match alike.
    route = quote(route, safe="/!$&'()*+,;=:@", errors="replace")
    route = re.sub("//+", "/", route).rstrip("/") or "/"
    attributes = {"route": route, "method": method.upper()}
    if ip:
        attributes["ip"] = ip
    return attributes | key_attributes(key)


def key_attributes(key: Key) -> dict[str, str]:
    """Converts the result of a key function, leaving out missing values."""
    values = key if isinstance(key, Mapping) else {"api_key": key}
    return {
        name: bare_address(text) if name == "ip" else text
        for name, value in values.items()
        if (text := key_text(value))
    }


def key_text(value: object) -> str | None:
    """Converts one key value. The text of an arbitrary object would merge or split callers."""
    if value is None or isinstance(value, str):
        return value or None
    if isinstance(value, int | UUID) and not isinstance(value, bool):
        return str(value)
    raise TypeError(f"a key must be a string, an int, a UUID or None, not {type(value).__name__}")


def bare_address(ip: str) -> str:
    """Removes the zone and the port. A port from a proxy would make each connection a new caller.

    IPv6 addresses are sent unmasked for `match`. The node groups them by prefix when counting.
    """
    with_port = r"(?i)^\[(.*)\](?::\d+)?$|^(?:::ffff:)?(\d+\.\d+\.\d+\.\d+):\d+$"
    return re.sub(with_port, r"\1\2", ip).partition("%")[0]

"""Finds the client IP behind trusted proxies."""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Any

from ._attributes import bare_address
from ._decision import Decision
from ._errors import NotAllowedError
from ._log import ThrottledLog

MAX_ADDRESS_LENGTH = 100

_rejection_log = ThrottledLog()


class AddressError(NotAllowedError):
    """The client IP is missing or malformed, so the request is rejected with 400."""


def address_error(reason: str) -> AddressError:
    _rejection_log.warn(f"rejected a request: {reason}")
    return AddressError(Decision("invalid", 400, error=reason))


def parse_address(text: str) -> IPv4Address | IPv6Address | None:
    """Parses an address with an optional port, brackets or zone. Returns `None` if malformed."""
    return _parse_address(text) if len(text) <= MAX_ADDRESS_LENGTH else None


@lru_cache(maxsize=4096)
def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    try:
        address = ip_address(bare_address(text.strip()))
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def asgi_peer(scope: Mapping[str, Any]) -> str | None:
    """Returns the peer's address, or `None` on a Unix socket."""
    if (client := scope.get("client")) and client[0]:
        return str(client[0])
    if (server := scope.get("server")) and server[1] is not None:
        # A TCP socket has no peer once it is reset, which would bypass per-IP limits.
        raise address_error("the connection closed before its address could be read")
    return None


class TrustedProxies:
    """The `trusted_proxies` option: addresses, CIDR ranges, and "unix" for Unix sockets."""

    def __init__(self, proxies: Sequence[str]) -> None:
        if isinstance(proxies, str):
            raise TypeError("trusted_proxies must be a list, not a string")
        try:
            self._networks = [ip_network(one, strict=False) for one in proxies if one != "unix"]
        except ValueError as error:
            raise ValueError(f"trusted_proxies: {error}") from None
        self._trusts_unix = "unix" in proxies
        self._log = ThrottledLog()

    def client_address(self, peer: str | None, forwarded_for: str) -> str | None:
        """Returns the client IP, or raises `AddressError`.

        `peer` is `None` on a Unix socket. `forwarded_for` is all header lines, joined by commas.
        """
        address = parse_address(peer) if peer else None
        trusted = self._trusts(address) if peer else self._trusts_unix
        if trusted and forwarded_for:
            return self._rightmost_untrusted(forwarded_for)

        if not peer:
            self._log.warn(
                "a request on a Unix socket has no client address; have the proxy send "
                'X-Forwarded-For, and add "unix" to trusted_proxies'
            )
        elif any(bare_address(entry.strip()) == peer for entry in forwarded_for.split(",")):
            # The server has applied the header itself, as uvicorn does, without validating it.
            if address is None:
                raise address_error("X-Forwarded-For has a malformed address")
        elif forwarded_for:
            self._log.warn(
                f"ignoring X-Forwarded-For from {peer}; if that is your proxy, add it to "
                "trusted_proxies, or all its visitors will count as one address"
            )
        # Test clients use a name, such as "testclient".
        return str(address) if address else peer

    def _rightmost_untrusted(self, forwarded_for: str) -> str:
        for entry in reversed(forwarded_for.split(",")):
            address = parse_address(entry)
            if address is None:
                raise address_error("X-Forwarded-For has a malformed address")
            if not self._trusts(address):
                break
        return str(address)

    def _trusts(self, address: IPv4Address | IPv6Address | None) -> bool:
        return address is not None and any(address in network for network in self._networks)

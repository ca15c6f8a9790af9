"""Connection setup: DNS, TCP and TLS under one timeout."""

import errno
import os
import socket
from concurrent.futures import Future
from contextlib import suppress
from ipaddress import ip_address
from typing import Any

from ._address import Address
from ._connection import Connection
from ._deadline import Deadline
from ._steps import Steps, start_thread

Endpoint = tuple[socket.AddressFamily, Any]

MAX_NODES_PER_NAME = 16
RESOURCE_ERRORS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM, errno.EADDRNOTAVAIL)


def is_resource_error(error: Exception) -> bool:
    """Whether this host ran out of descriptors, memory, threads or ports."""
    # DNS and TLS errors are subclasses, whose `errno` has a different meaning.
    return type(error) is OSError and error.errno in RESOURCE_ERRORS


class Connector:
    """Opens connections to one node.

    A DNS name may stand for several nodes. `rank` selects the address to try first.
    """

    def __init__(self, address: Address, timeout: float, rank: int = 0) -> None:
        self.node_count = 1
        """How many nodes the last lookup found."""
        self._rank = rank
        self.timeout = timeout
        self._address = address
        self._lookup: Future[list[Endpoint]] | None = None
        self._last_resolved: list[Endpoint] = []

    def sibling(self, rank: int) -> "Connector":
        """Returns a connector for another node behind the same name."""
        sibling = Connector(self._address, self.timeout, rank)
        sibling._remember(self._last_resolved)
        return sibling

    def connect(self) -> Steps[Connection]:
        """Returns a new connection, or raises `OSError`."""
        deadline = Deadline(self.timeout, "connect_timeout")
        endpoints = yield from self._resolve(deadline)
        sock = yield from _connect_any(endpoints, deadline)
        try:
            if tls := self._address.tls:
                sock = secured = tls.wrap_socket(
                    sock, server_hostname=self._address.target[0], do_handshake_on_connect=False
                )
                yield from deadline.perform(secured, secured.do_handshake)
            return Connection(sock)
        except BaseException:
            sock.close()
            raise

    def _resolve(self, deadline: Deadline) -> Steps[list[Endpoint]]:
        target = self._address.target
        if isinstance(target, str):
            return [(socket.AF_UNIX, target)]
        with suppress(ValueError):
            is_ipv4 = ip_address(target[0]).version == 4
            return [(socket.AF_INET if is_ipv4 else socket.AF_INET6, target)]

        # A lookup cannot be interrupted. Sharing it keeps a hung resolver from piling up threads.
        lookup = self._lookup
        if lookup is None or lookup.done():
            lookup = Future()
            start_thread(self._look_up, *target, lookup)
            self._lookup = lookup
        while not lookup.done():
            if self._last_resolved and deadline.remaining <= self.timeout / 2:
                break  # Slow DNS says nothing about the node, so leave time to connect.
            yield from deadline.wait(lookup)
        if self._last_resolved:
            return self._last_resolved
        if lookup.exception():
            # A resolver without file descriptors may report an unknown host. This raises EMFILE.
            socket.socket().close()
        return lookup.result()

    def _look_up(self, host: str, port: int, result: Future[list[Endpoint]]) -> None:
        try:
            records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            self._remember([(record[0], record[4]) for record in records])
            result.set_result(self._last_resolved)
        except Exception as error:
            result.set_exception(error)

    def _remember(self, endpoints: list[Endpoint]) -> None:
        # A dual-stack node has an address in each family. Sorting undoes DNS round-robin.
        families = [
            sorted({one for one in endpoints if one[0] == family}) for family in dict(endpoints)
        ]
        ordered: list[Endpoint] = []
        for members in families:
            first = self._rank % len(members)
            ordered += members[first:] + members[:first]
        self._last_resolved = ordered
        self.node_count = min(MAX_NODES_PER_NAME, max(map(len, families), default=1))


def _connect_any(endpoints: list[Endpoint], deadline: Deadline) -> Steps[socket.socket]:
    for index, endpoint in enumerate(endpoints[:-1]):
        # An address that drops packets must leave time for the others.
        held_back = deadline.remaining * (1 - 1 / (len(endpoints) - index))
        deadline.remaining -= held_back
        try:
            return (yield from _connect(endpoint, deadline))
        except OSError as error:
            if is_resource_error(error):
                raise
        finally:
            deadline.remaining += held_back
    return (yield from _connect(endpoints[-1], deadline))


def _connect(endpoint: Endpoint, deadline: Deadline) -> Steps[socket.socket]:
    family, target = endpoint
    sock = socket.socket(family)
    try:
        sock.setblocking(False)
        status = sock.connect_ex(target)
        while status in (errno.EINPROGRESS, errno.EALREADY):
            yield from deadline.wait(sock.fileno(), write=True)
            status = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) or sock.connect_ex(target)

        if status == errno.EADDRNOTAVAIL and family == socket.AF_INET6:
            raise ConnectionError("this host has no usable IPv6 address")
        if status not in (0, errno.EISCONN):
            raise OSError(status, os.strerror(status))
        if family != socket.AF_UNIX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock
    except BaseException:
        sock.close()
        raise

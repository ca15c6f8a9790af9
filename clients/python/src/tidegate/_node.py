"""Requests to one node, and its health."""

import math
import time
import weakref
from collections.abc import Callable
from contextlib import closing
from enum import IntEnum
from threading import Lock

from ._address import Address
from ._background import BackgroundQueue
from ._connection import Connection, Request, Response
from ._connector import Connector, is_resource_error
from ._errors import NotSentError, OverloadedError, UnavailableError
from ._log import ThrottledLog
from ._pool import Pool
from ._steps import Steps, T, current_loop, monotonic, run, start_thread

CHECK_PATHS = ("/v1/check", "/v1/check/lines")
# The node has a short deadline for these. Other calls may be slow on a healthy node.
DEADLINE_PATHS = (*CHECK_PATHS, "/v1/reserve")
GRANTING_PATHS = (*DEADLINE_PATHS, "/v1/check/batch")
LATE_RESPONSE_SECONDS = 30.0
PROBE = Request("GET", "/healthz")
PROBE_INTERVAL_SECONDS = 0.25
PROBE_TIMEOUT_SECONDS = 0.75

_late_reads = BackgroundQueue(capacity=256)  # Each job holds a file descriptor.


class Health(IntEnum):
    """The state of a node, in order of preference."""

    UP = 0
    FAILING = 1
    """Probes fail without proving the node frozen, so it is tried as a last resort."""
    FROZEN = 2
    """The node timed out, and is bypassed until it responds to a probe."""


class Node:
    """One node, as seen from one process."""

    def __init__(
        self, index: int, address: Address, connector: Connector, max_connections: int
    ) -> None:
        self.health = Health.UP
        self.index = index
        self.last_answer = -math.inf
        """When the node last decided something, or came back up."""
        self._address = address
        self.connector = connector
        # A node reads a connection faster as long as it has carried only checks.
        self._check_pool = Pool(max_connections)
        self._other_pool = Pool(max_connections)
        self._busy: set[Connection] = set()
        self._log = ThrottledLog()
        self._lock = Lock()
        self._last_response = 0.0
        self._probing = False
        self._closed = False

    def call(
        self,
        request: Request,
        read: Callable[[Response], T],
        on_late: Callable[[Response], None],
        timeout: float,
        even_if_frozen: bool,
    ) -> Steps[T]:
        """Returns the response as parsed by `read`, or raises `UnavailableError`."""
        pool = self._check_pool if request.path in CHECK_PATHS else self._other_pool
        loop = current_loop()
        if not even_if_frozen:
            self._require_responsive()
        yield from pool.acquire(loop, request.checks)
        try:
            if not even_if_frozen:
                self._require_responsive()
            return (yield from self._send(pool, request, read, on_late, timeout))
        finally:
            pool.release(loop, request.checks)

    def close(self) -> None:
        self._closed = True
        self._check_pool.close_idle()
        self._other_pool.close_idle()

    def _require_responsive(self) -> None:
        if self.health is Health.FROZEN:
            raise NotSentError(f"{self._address.url} is marked down")

    def _send(
        self,
        pool: Pool,
        request: Request,
        read: Callable[[Response], T],
        on_late: Callable[[Response], None],
        timeout: float,
    ) -> Steps[T]:
        started = monotonic()
        try:
            connection = pool.take_idle() or (yield from self._connect(pool))
        except OSError as error:
            conclusive = request.path in DEADLINE_PATHS and not self._has_connections()
            raise self._failure(NotSentError, error, started, conclusive) from error

        started = monotonic()
        handed_off = False
        self._busy.add(connection)
        try:
            response = yield from connection.exchange(request.encode(self._address), timeout)
            response.node = self.index
            if response.status < 500:
                self._last_response = monotonic()
            result = read(response)
            if response.status in (200, 429):
                self.last_answer = monotonic()
            return result
        except (OSError, ValueError) as error:
            failure = self._failure(
                UnavailableError, error, started, request.path in DEADLINE_PATHS
            )
            if isinstance(error, TimeoutError) and request.path in GRANTING_PATHS:
                connection.abandon()
                until = monotonic() + LATE_RESPONSE_SECONDS
                handed_off = _late_reads.submit(self._read_late(connection, until, on_late))
            raise failure from error
        finally:
            self._busy.discard(connection)
            if not handed_off:
                self._put_back(pool, connection)

    def _read_late(
        self, connection: Connection, until: float, on_late: Callable[[Response], None]
    ) -> Steps[None]:
        """Handles a late response, which has the only tokens for any slots the node granted."""
        with closing(connection):
            response = yield from connection.receive(until - monotonic())
        response.node = self.index
        if response.status < 500:
            self.health = Health.UP  # Otherwise the releases would prefer another node.
        on_late(response)

    def _put_back(self, pool: Pool, connection: Connection) -> None:
        pool.put_idle(connection)
        if self._closed:
            pool.close_idle()

    def _has_connections(self) -> bool:
        return bool(self._busy) or self._check_pool.has_idle() or self._other_pool.has_idle()

    def _connect(self, pool: Pool) -> Steps[Connection]:
        started = monotonic()
        try:
            connection = yield from self.connector.connect()
            if not connection.is_stale():
                return connection
            connection.close()
            raise ConnectionError("the node closed a new connection")
        except OSError as error:
            # Two failures deserve a second attempt: the node hung up because this process stalled
            # during the handshake, or it is still serving the existing connections.
            overdue = monotonic() - started > self.connector.timeout
            stalled = overdue and not isinstance(error, TimeoutError)
            if not stalled and self._last_response < started:
                raise
        return pool.take_idle() or (yield from self.connector.connect())

    def _failure(
        self, kind: type[UnavailableError], error: Exception, started: float, may_freeze: bool
    ) -> UnavailableError:
        """Records a failed request, and returns the exception for its caller."""
        if is_resource_error(error):
            return OverloadedError(f"this process is out of resources: {error}")

        # A customer may be able to provoke a reset or a 5xx, so those only trigger a probe.
        frozen = may_freeze and isinstance(error, TimeoutError) and self._last_response < started
        with self._lock:
            if not self._probing:
                try:
                    start_thread(_probe_until_up, weakref.ref(self))
                except OSError as cause:  # Without probes, the node would stay down forever.
                    return OverloadedError(f"cannot probe {self._address.url}: {cause}")
                self._probing = True
            if frozen:
                self.health = Health.FROZEN
        if frozen:
            self._drain()

        message = f"{self._address.url} is unavailable: {error}"
        self._log.warn(message)
        return kind(message)

    def _drain(self) -> None:
        for pool in (self._check_pool, self._other_pool):
            pool.evict_waiters()
            pool.close_idle()  # After a partition, each of them could cost another timeout.

    def probe(self) -> bool:
        """Updates `health`, and returns whether another probe is needed."""
        started = monotonic()
        health = self._check_health()
        if self._last_response > started:
            health = Health.UP

        again = health is not Health.UP and not self._closed
        with self._lock:
            if health is Health.UP and self.health is not Health.UP:
                self.last_answer = monotonic()
            self.health = health
            self._probing = again
        if health is Health.FROZEN:
            self._drain()
        return again

    def _check_health(self) -> Health:
        # A node that is slow to accept connections may still serve the established ones.
        for pool in (self._other_pool, self._check_pool):
            if pooled := pool.take_idle():
                break

        request = PROBE.encode(self._address)
        try:
            connection = pooled or run(self.connector.connect())
            try:
                response = run(connection.exchange(request, PROBE_TIMEOUT_SECONDS))
            finally:
                if pooled:
                    self._put_back(pool, connection)
                else:
                    connection.close()
        except TimeoutError:
            if not pooled and self._has_connections():
                return max(self.health, Health.FAILING)
            return Health.FROZEN
        except Exception:  # Nothing may end the probes while the node is down.
            return Health.FAILING
        # A listener without health endpoints responds with 404, which also proves it alive.
        return Health.UP if response.status < 500 else Health.FAILING


def _probe_until_up(reference: weakref.ref[Node]) -> None:
    while (node := reference()) and node.probe():
        del node  # Probing must not keep an abandoned client alive.
        time.sleep(PROBE_INTERVAL_SECONDS)

"""The client, which spreads checks over the nodes."""

import itertools
import json
import math
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal
from urllib.parse import urlencode

from ._address import Address, tls_context
from ._connection import Request, Response
from ._deadline import Deadline
from ._decision import Decision, read_decision, read_usage
from ._errors import UnavailableError
from ._log import ThrottledLog
from ._node import ConnectError, Node
from ._steps import Steps, T, run, run_async

CHECK_BYTES_MAX = 16 * 1024

OnFailure = Literal["open", "closed"]


def require_on_failure(value: object) -> None:
    """Raises `ValueError` unless the value is "open" or "closed"."""
    if value not in ("open", "closed"):
        raise ValueError(f'on_failure must be "open" or "closed", not {value!r}')


class Client:
    """A client for the nodes of one region. Threads, event loops and forks may share it.

    `timeout` is the deadline of a check, in seconds. Delays in this process extend it by up to 1 s.
    `max_connections` is for each node.
    """

    def __init__(
        self,
        url: str | Sequence[str] = "http://127.0.0.1:8080",
        *,
        timeout: float = 0.02,
        on_failure: OnFailure = "open",
        max_connections: int = 64,
        ca_file: str | None = None,
        cert_file: str | None = None,
        key_file: str | None = None,
    ) -> None:
        if not url:
            raise ValueError("url must name at least one node")
        require_on_failure(on_failure)
        if not 0 < timeout < math.inf or max_connections < 1:
            raise ValueError("timeout and max_connections must be finite, and above 0")
        tls = tls_context(ca_file, cert_file, key_file)
        self.on_failure = on_failure
        self._addresses = [Address(one, tls) for one in ([url] if isinstance(url, str) else url)]
        self._timeout = timeout
        self._max_connections = max_connections
        self._turns = itertools.count()
        self._log = ThrottledLog()
        self._nodes_by_process: dict[int, list[Node]] = {}

    def check(
        self, attributes: Mapping[str, str], cost: int = 1, *, on_failure: OnFailure | None = None
    ) -> Decision:
        """Checks a request, and charges it if it is admitted. A failing node raises nothing.

        `on_failure` replaces the client's option for this check.
        """
        return run(self._check(attributes, cost, on_failure))

    async def acheck(
        self, attributes: Mapping[str, str], cost: int = 1, *, on_failure: OnFailure | None = None
    ) -> Decision:
        """Like `check`, for asyncio."""
        return await run_async(self._check(attributes, cost, on_failure))

    def close(self) -> None:
        """Closes the connections. A later check opens new ones."""
        for node in self._nodes_by_process.pop(os.getpid(), []):
            node.pool.close()

    def _usage(self, attributes: Mapping[str, str]) -> list[Mapping[str, Any]]:
        query = urlencode(attributes, errors="replace")
        return run(self._call(Request("GET", f"/v1/usage?{query}"), read_usage))

    def _check(
        self, attributes: Mapping[str, str], cost: int, on_failure: OnFailure | None
    ) -> Steps[Decision]:
        if on_failure is None:
            on_failure = self.on_failure
        require_on_failure(on_failure)
        check = {"attributes": dict(attributes), "cost": cost}
        body = json.dumps(check, ensure_ascii=False, separators=(",", ":")).encode(errors="replace")
        try:
            if len(body) > CHECK_BYTES_MAX:
                decision = Decision("invalid", 400, error="it is longer than 16 KiB")
            else:
                decision = yield from self._call(Request("POST", "/v1/check", body), read_decision)
        except UnavailableError as error:
            if on_failure == "open":
                return Decision("unavailable", 200, error=str(error))
            return Decision("unavailable", 503, {"retry-after": "1"}, error=str(error))
        if decision.error:
            self._log.warn(f"a check is {decision.outcome}: {decision.error}")
        return decision

    def _call(self, request: Request, read: Callable[[Response], T]) -> Steps[T]:
        deadline = Deadline(self._timeout)
        nodes = self._nodes()
        first = next(self._turns) % len(nodes)
        reason = "the circuit breakers of all nodes are open"
        for node in nodes[first:] + nodes[:first]:
            if node.breaker.admit():
                try:
                    return (yield from node.call(request, read, deadline))
                except ConnectError as error:
                    reason = str(error)
        raise UnavailableError(reason)

    def _nodes(self) -> list[Node]:
        # A forked process must use neither the sockets nor the locks of its parent.
        return self._nodes_by_process.get(os.getpid()) or self._nodes_by_process.setdefault(
            os.getpid(),
            [Node(address, self._max_connections) for address in self._addresses],
        )

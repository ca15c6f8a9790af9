"""Node selection and failover."""

import itertools
import math
import os
import re
from collections.abc import Callable, Sequence

from ._address import Address
from ._connection import Request, Response
from ._connector import Connector
from ._decision import Decision, read_decision
from ._errors import InvalidCheckError, NotSentError, OverloadedError, UnavailableError
from ._log import ThrottledLog
from ._node import CHECK_PATHS, DEADLINE_PATHS, Node
from ._steps import Steps, T

MAX_CHECK_BYTES = 16 * 1024
# A short `timeout` is meant for checks. Giving up on these calls would lose usage.
MIN_TIMEOUT_SECONDS = {
    "/v1/check/batch": 1.0,
    "/v1/deliver": 1.0,
    "/v1/refund": 1.0,
    "/v1/report": 1.0,
    "/v1/reserve": 1.0,
    "/v1/settle": 1.0,
    "/v1/reset": 3.0,  # Lifting a ban takes a second.
}


class Region:
    """Balances requests round-robin across a region's nodes."""

    def __init__(
        self,
        addresses: Sequence[Address],
        timeout: float,
        connect_timeout: float,
        max_connections: int,
        on_late: Callable[["Region", Request, Response, bool], None],
    ) -> None:
        self._turns = itertools.count()
        self.settlement_log = ThrottledLog()
        self._addresses = addresses
        self._on_late = on_late
        self._timeout = timeout
        self._connect_timeout = connect_timeout
        self._max_connections = max_connections
        self._nodes_by_process: dict[int, dict[int, Node]] = {}

    def decide(self, request: Request) -> Steps[Decision]:
        """Sends one check or reservation. Fails closed and never raises."""
        if len(request.body) > MAX_CHECK_BYTES:
            return Decision("invalid", 400, error="it is longer than 16 KiB")
        try:
            return (yield from self.call(request, read_decision))
        except InvalidCheckError as error:
            return Decision("invalid", 500, error=str(error))
        except UnavailableError as error:
            return unavailable_decision(error)

    def call(
        self,
        request: Request,
        read: Callable[[Response], T],
        first_node: int | None = None,
        *,
        even_if_frozen: bool = False,
    ) -> Steps[T]:
        """Sends a request to the first node that accepts it, preferring healthy ones.

        A check that gets no decision is retried once on another node, because failing open would
        bypass its limits. Raises `NotSentError` only if no node can have received the request.
        """
        _require_valid_key(request)
        timeout = max(self._timeout, MIN_TIMEOUT_SECONDS.get(request.path.partition("?")[0], 0))
        if request.path in CHECK_PATHS:
            request = request._replace(check_id=os.urandom(8).hex())
        turn = next(self._turns) if first_node is None else 0
        tried: list[Node] = []
        # A request that was sent may have been charged, and only billed limits recognize a retry.
        max_sends = 2 if request.path in DEADLINE_PATHS else 1
        sent_to: list[int] = []

        def on_late(response: Response) -> None:
            was_retried = response.node != sent_to[-1]
            self._on_late(self, request, response, was_retried)

        while len(sent_to) < max_sends:
            # The previous attempt may have found more nodes behind a DNS name.
            untried = [node for node in self._nodes(turn) if node not in tried]
            if not untried:
                break
            node = min(untried, key=lambda node: (node.health, node.index != first_node))
            tried.append(node)
            sent_to.append(node.index)
            try:
                return (yield from node.call(request, read, on_late, timeout, even_if_frozen))
            except OverloadedError:
                raise
            except UnavailableError as error:
                reason = str(error)
                if isinstance(error, NotSentError):
                    sent_to.pop()
                else:
                    request = request._replace(is_retry=True)
        raise UnavailableError(reason) if sent_to else NotSentError(reason)

    def last_answer(self) -> float:
        """When any node last decided something, or came back up."""
        nodes = self._nodes_by_process.get(os.getpid(), {}).copy().values()
        return max((node.last_answer for node in nodes), default=-math.inf)

    def close(self) -> None:
        for node in self._nodes_by_process.pop(os.getpid(), {}).copy().values():
            node.close()

    def _nodes(self, turn: int) -> list[Node]:
        # A forked process must use neither the sockets nor the locks of its parent.
        known = self._nodes_by_process.setdefault(os.getpid(), {})
        nodes = []
        for position, address in enumerate(self._addresses):
            if position not in known:
                connector = Connector(address, self._connect_timeout)
                known.setdefault(
                    position, Node(position, address, connector, self._max_connections)
                )

            # Each address of a name has its own health, so a frozen one cannot hide the others.
            connector = known[position].connector
            for rank in range(connector.node_count):
                index = position + rank * len(self._addresses)
                if index not in known:
                    sibling = connector.sibling(rank)
                    known.setdefault(index, Node(index, address, sibling, self._max_connections))
                nodes.append(known[index])

        first = turn % len(nodes)
        return nodes[first:] + nodes[:first]


def unavailable_decision(error: Exception) -> Decision:
    """Returns the decision for a failed check, before `on_failure` is applied."""
    return Decision(
        "unavailable",
        503,
        {"retry-after": "1"},
        error=str(error),
        _may_fail_open=not isinstance(error, OverloadedError),
        _was_sent=not isinstance(error, NotSentError),
    )


def _require_valid_key(request: Request) -> None:
    # The key may be untrusted input, and a line break in it would inject a header.
    key = request.idempotency_key
    if key is not None and not re.fullmatch(r"[ -~]{1,255}", key):
        raise InvalidCheckError("idempotency_key must have 1 to 255 printable ASCII characters")

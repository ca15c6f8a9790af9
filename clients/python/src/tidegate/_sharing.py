"""Coalesces checks made in the same event loop iteration into one request."""

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from ._connection import Request, Response
from ._decision import PROBLEM_TYPE, Decision, read_decision, validation_error
from ._errors import UnavailableError
from ._region import MAX_CHECK_BYTES, Region, unavailable_decision
from ._settlement import Slot
from ._steps import run_async, spawn

MAX_LINES = 32
SEND_ALONE = 425


class Line(NamedTuple):
    """A check, and the future that its caller awaits."""

    request: Request
    future: asyncio.Future[Decision]


class SharedRequests:
    """Collects checks, and sends them from tasks that no caller can cancel."""

    def __init__(self, region: Region, max_checks: int) -> None:
        self._region = region
        self._max_lines = min(MAX_LINES, max_checks)
        self._queues: dict[asyncio.AbstractEventLoop, list[Line]] = {}

    async def decide(self, request: Request) -> Decision:
        loop = asyncio.get_running_loop()
        line = Line(request, loop.create_future())
        if request.idempotency_key is not None or request.is_sampled:
            spawn(self._send([line]))
        elif loop in self._queues:
            self._queues[loop].append(line)
        else:
            self._queues[loop] = [line]
            loop.call_soon(self._flush, loop)

        try:
            return await line.future
        except asyncio.CancelledError:
            # The cancellation may have overtaken a decision that was already delivered.
            if line.future.done() and not line.future.cancelled() and not line.future.exception():
                self._abandon(line.future.result())
            raise

    def _abandon(self, decision: Decision | None) -> None:
        """Frees the concurrency slot of a check whose caller is gone."""
        if decision is not None and (token := decision.body.get("reservation")):
            spawn(Slot(self._region, token, decision._node).arelease())

    def _flush(self, loop: asyncio.AbstractEventLoop) -> None:
        lines = [line for line in self._queues.pop(loop) if not line.future.cancelled()]
        for group in _split(lines, self._max_lines):
            spawn(self._send(group))

    async def _send(self, lines: list[Line]) -> None:
        try:
            decisions = await self._exchange([line.request for line in lines])
        except BaseException as error:  # The callers must not wait for ever.
            for _, future in lines:
                if isinstance(error, Exception) and not future.done():
                    future.set_exception(error)
                future.cancel()
            raise
        for line, decision in zip(lines, decisions, strict=True):
            if line.future.cancelled():
                self._abandon(decision)
            elif decision is None:
                spawn(self._send([line]))
            else:
                line.future.set_result(decision)

    async def _exchange(self, checks: list[Request]) -> list[Decision | None]:
        if len(checks) == 1:
            return [await run_async(self._region.decide(checks[0]))]
        body = b"\n".join([check.body for check in checks])
        request = Request("POST", "/v1/check/lines", body, checks=len(checks))
        try:
            return await run_async(self._region.call(request, partial(_read_lines, len(checks))))
        except UnavailableError as error:
            return [unavailable_decision(error) for _ in checks]


def _split(lines: list[Line], max_lines: int) -> Iterator[list[Line]]:
    group: list[Line] = []
    size = 0
    for line in lines:
        length = len(line.request.body) + 1
        if group and (len(group) == max_lines or size + length > MAX_CHECK_BYTES):
            yield group
            group, size = [], 0
        group.append(line)
        size += length
    if group:
        yield group


def _read_lines(count: int, response: Response) -> list[Decision | None]:
    """Reads a decision for each check, or `None` for a check that must be sent again."""
    if validation_error(response):
        return [read_decision(response) for _ in range(count)]
    lines = response.body.removesuffix(b"\n").split(b"\n")
    if response.status != 200 or len(lines) != count:
        raise ValueError(f"expected a 200 with {count} lines, got status {response.status}")
    return [_read_line(line, response.node) for line in lines]


def _read_line(line: bytes, node: int) -> Decision | None:
    response = Response()
    response.node = node
    head, _, response.body = line.rpartition(b"\t")
    status, *headers = head.decode("latin-1").split("\t")
    response.status = int(status)
    if response.status == SEND_ALONE:
        return None
    response.headers = dict([header.split(": ", 1) for header in headers])
    response.headers["content-type"] = PROBLEM_TYPE  # A line has none, and is the node's own.
    try:
        return read_decision(response)
    except ValueError as error:  # The other lines are decided and charged.
        return unavailable_decision(error)

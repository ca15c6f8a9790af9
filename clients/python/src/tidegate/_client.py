"""The client, with blocking and asyncio methods."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from . import _calls
from ._address import Address, tls_context
from ._backlog import CLOSE_SECONDS, Backlog
from ._backoff import Backoff
from ._calls import Attributes, Fields, Limits
from ._connection import Request
from ._decision import Decision
from ._denials import Denials
from ._errors import NotAllowedError
from ._finish import once, promising_finish, redeem, will_finish
from ._late import release_late_grants
from ._log import ThrottledLog
from ._region import Region
from ._reservation import AsyncReservation, Reservation
from ._settlement import Slot, renewal_interval
from ._sharing import SharedRequests
from ._steps import Steps, monotonic, run, run_async, sleep, spawn

if TYPE_CHECKING:
    from typing_extensions import Unpack

DEFAULT_URL = "http://127.0.0.1:8080"
RESERVE_TRIES = 3
MAX_TRANSFER_WAIT_MS = 1000

OnFailure = Literal["open", "closed"]
OnExpiry = Literal["refund", "charge"]


def require_on_failure(value: object) -> None:
    """Raises `ValueError` unless the value is "open" or "closed"."""
    if value not in ("open", "closed"):
        raise ValueError(f'on_failure must be "open" or "closed", not {value!r}')


class Client:
    """A client for the nodes of one region. Threads, event loops and forks may share it.

    `url` defaults to `TIDEGATE_URL`, which may list several nodes with commas.
    Without `on_failure`, `check` fails open, and `reserve` and `acquire` fail closed.
    `timeout` is the wait for a response once the request is written, and `connect_timeout` covers
    DNS, TCP and TLS. Both are in seconds, and exclude queueing and other delays in this process.
    `max_connections` bounds the checks in flight to each node, per event loop.
    `token` is the service token, and `check_token` is for nodes with `listen.check_token_file`.
    Methods block. Each has an asyncio variant prefixed with `a`.
    """

    def __init__(
        self,
        url: str | Sequence[str] | None = None,
        *,
        timeout: float = 1.0,
        connect_timeout: float = 0.5,
        on_failure: OnFailure | None = None,
        token: str | None = None,
        check_token: str | None = None,
        max_connections: int = 64,
        ca_file: str | None = None,
        cert_file: str | None = None,
        key_file: str | None = None,
    ) -> None:
        if url is None:
            listed = os.getenv("TIDEGATE_URL") or DEFAULT_URL
            url = [one.strip() for one in listed.split(",") if one.strip()]
        if not url:
            raise ValueError("url must name at least one node")
        if on_failure is not None:
            require_on_failure(on_failure)
        if not 0 < timeout < math.inf or max_connections < 1:
            raise ValueError("timeout and max_connections must be finite, and above 0")
        if not 0 < connect_timeout < math.inf:
            raise ValueError("connect_timeout must be finite, and above 0")
        tls = tls_context(ca_file, cert_file, key_file)
        urls = [url] if isinstance(url, str) else url
        addresses = [Address(one, tls, token, check_token) for one in urls]
        self.on_failure = on_failure
        self._region = Region(
            addresses, timeout, connect_timeout, max_connections, release_late_grants
        )
        self._shared = SharedRequests(self._region, max_connections)
        self._backlog = Backlog(self._region)
        self._denials = Denials(self._region.last_answer)
        self._log = ThrottledLog()
        self._fail_open_log = ThrottledLog()

    def check(
        self,
        attributes: Attributes,
        cost: int = 1,
        *,
        on_failure: OnFailure | None = None,
        renew: bool = False,
        **fields: Unpack[Fields],
    ) -> Decision:
        """Checks a request, and charges it if it is admitted. Node failures do not raise.

        `on_failure` overrides the client's option for this check. With `renew`, concurrency slots
        last until they are released or this process dies, as those of the middleware do.
        """
        fails_open = self._fails_open(on_failure)
        request = _calls.check(attributes, cost, renew, **fields)
        decision = run(self._region.decide(request))
        return self._conclude(request, self._with_tokens(decision, renew), fails_open)

    async def acheck(
        self,
        attributes: Attributes,
        cost: int = 1,
        *,
        on_failure: OnFailure | None = None,
        renew: bool = False,
        **fields: Unpack[Fields],
    ) -> Decision:
        """`check` for asyncio. Checks in the same turn of the event loop share a request."""
        fails_open = self._fails_open(on_failure)
        request = _calls.check(attributes, cost, renew, **fields)
        decision = await self._shared.decide(request)
        return self._conclude(request, self._with_tokens(decision, renew), fails_open)

    def acquire(
        self, attributes: Attributes, cost: int = 1, *, timeout: float, **fields: Unpack[Fields]
    ) -> Decision:
        """Waits until a request is admitted, and then for a shaper's delay.

        Raises `NotAllowedError` as soon as it cannot be admitted within `timeout` seconds.
        """
        backoff = Backoff(timeout)
        mode = self.on_failure or "closed"
        while not (decision := self.check(attributes, cost, on_failure=mode, **fields)):
            time.sleep(backoff.after(decision))
        try:
            time.sleep(decision.delay)
        except BaseException:
            decision.release()
            raise
        return decision

    async def aacquire(
        self, attributes: Attributes, cost: int = 1, *, timeout: float, **fields: Unpack[Fields]
    ) -> Decision:
        """`acquire` for asyncio."""
        backoff = Backoff(timeout)
        mode = self.on_failure or "closed"
        while not (decision := await self.acheck(attributes, cost, on_failure=mode, **fields)):
            await asyncio.sleep(backoff.after(decision))
        try:
            await asyncio.sleep(decision.delay)
        except asyncio.CancelledError:
            await decision.arelease()
            raise
        return decision

    def reserve(
        self,
        attributes: Attributes,
        cost: int = 1,
        *,
        ttl: float = 300,
        on_expiry: OnExpiry = "charge",
        **fields: Unpack[Fields],
    ) -> Reservation:
        """Charges an estimate, or raises `NotAllowedError`. Use the result in `with`.

        It renews itself while open. If this process dies, `on_expiry` applies after `ttl` seconds.
        """
        request = _calls.reserve(attributes, cost, ttl, on_expiry, **fields)
        reservation = Reservation(
            self._region, run(self._reserve(request)), fields.get("costs") or {}, ttl
        )
        if reservation.decision.delay:
            try:
                time.sleep(reservation.decision.delay)
            except BaseException:  # The caller's scope has not begun, and would never settle.
                reservation.cancel()
                raise
        return reservation

    async def areserve(
        self,
        attributes: Attributes,
        cost: int = 1,
        *,
        ttl: float = 300,
        on_expiry: OnExpiry = "charge",
        **fields: Unpack[Fields],
    ) -> AsyncReservation:
        """`reserve` for asyncio. Write `async with await client.areserve(...)`."""
        request = _calls.reserve(attributes, cost, ttl, on_expiry, **fields)

        async def begin() -> AsyncReservation:
            decision = await run_async(self._reserve(request))
            return AsyncReservation(self._region, decision, fields.get("costs") or {}, ttl)

        def refund(task: asyncio.Task[AsyncReservation]) -> None:
            if not task.cancelled() and not task.exception():
                spawn(task.result().cancel())

        task = spawn(begin())
        try:
            reservation = await asyncio.shield(task)
            if reservation.decision.delay:
                await asyncio.sleep(reservation.decision.delay)
        except asyncio.CancelledError:
            # No `with` block will settle this reservation. Only an idempotent retry could.
            if fields.get("idempotency_key") is None:
                task.add_done_callback(refund)
            raise
        return reservation

    def batch(self, checks: Iterable[Mapping[str, Any]]) -> list[Decision]:
        """Decides up to 1,000 checks, each with `attributes` and optional `cost` and `costs`.

        Like `usage`, `report` and `reset`, it raises `InvalidCheckError` or `UnavailableError`.
        """
        return run(self._batch(checks))

    async def abatch(self, checks: Iterable[Mapping[str, Any]]) -> list[Decision]:
        """`batch` for asyncio."""
        return await run_async(self._batch(checks))

    def usage(self, attributes: Attributes) -> list[Mapping[str, Any]]:
        """Returns a caller's limits, each with `policy`, `name`, `used` and `remaining`."""
        return run(self._region.call(*_calls.usage(attributes)))

    async def ausage(self, attributes: Attributes) -> list[Mapping[str, Any]]:
        """`usage` for asyncio."""
        return await run_async(self._region.call(*_calls.usage(attributes)))

    def report(self, attributes: Attributes, cost: int = 1, **fields: Unpack[Fields]) -> Decision:
        """Records usage, even beyond the limit. `allowed` indicates whether quota remains."""
        return run(self._region.call(*_calls.report(attributes, cost, **fields)))

    async def areport(
        self, attributes: Attributes, cost: int = 1, **fields: Unpack[Fields]
    ) -> Decision:
        """`report` for asyncio."""
        return await run_async(self._region.call(*_calls.report(attributes, cost, **fields)))

    def reset(
        self, attributes: Attributes, limit: str, policy: str | None = None, limits: Limits = None
    ) -> None:
        """Resets a caller's usage of one limit. Pass `limits` if it is a per-request limit."""
        run(self._region.call(*_calls.reset(attributes, limit, policy, limits)))

    async def areset(
        self, attributes: Attributes, limit: str, policy: str | None = None, limits: Limits = None
    ) -> None:
        """`reset` for asyncio."""
        await run_async(self._region.call(*_calls.reset(attributes, limit, policy, limits)))

    def close(self) -> None:
        """Delivers the checks that failed open, for up to 5 s, and closes the connections.

        A later call opens new ones.
        """
        run(self._close())

    async def aclose(self) -> None:
        """`close` for asyncio."""
        await run_async(self._close())

    def _close(self) -> Steps[None]:
        try:
            yield from self._backlog.drain(monotonic() + CLOSE_SECONDS, awaits_nodes=True)
        finally:
            self._region.close()

    def _batch(self, checks: Iterable[Mapping[str, Any]]) -> Steps[list[Decision]]:
        decisions = yield from self._region.call(*_calls.batch(checks))
        return [self._with_tokens(decision) for decision in decisions]

    def _reserve(self, request: Request) -> Steps[Decision]:
        decision = yield from self._region.decide(request)
        for _ in range(RESERVE_TRIES - 1):
            wait_ms = decision.body.get("retry_after_ms") or 0
            if decision.body.get("reason") != "quota_elsewhere" or wait_ms > MAX_TRANSFER_WAIT_MS:
                break
            # Quota is being transferred from another region.
            yield from sleep(wait_ms / 1000)
            decision = yield from self._region.decide(request)
        decision = self._conclude(request, decision, self.on_failure == "open")
        if not decision:
            raise NotAllowedError(decision)
        return decision

    def _fails_open(self, on_failure: OnFailure | None) -> bool:
        mode = (self.on_failure or "open") if on_failure is None else on_failure
        require_on_failure(mode)
        return mode == "open"

    def _with_tokens(self, decision: Decision, renews: bool = False) -> Decision:
        if receipt := decision.body.get("receipt"):
            refund = partial(redeem, self._region, decision._node, receipt)
            decision = replace(decision, _finish=once(refund))
        token = decision.body.get("reservation")
        if not token:
            return decision
        slot = Slot(self._region, token, decision._node)
        if renews:
            slot.renew_every(renewal_interval(decision, _calls.SLOT_TTL_SECONDS))
        return replace(decision, _slot=slot)

    def _bridge_outage(self, request: Request, decision: Decision, fails_open: bool) -> Decision:
        """Keeps denials in force while no node responds, and bills later what fails open."""
        if request.path == "/v1/check":
            decision = self._denials.apply(request.body, decision)
        if fails_open and decision._may_fail_open:
            deliver = once(partial(self._backlog.add, request, decision._was_sent))
            if not will_finish():
                deliver(200)
            return replace(decision, _finish=deliver)
        return decision

    def _conclude(self, request: Request, decision: Decision, fails_open: bool) -> Decision:
        decision = self._bridge_outage(request, decision, fails_open)
        if fails_open and decision._may_fail_open:
            self._fail_open_log.warn(f"failing open, so limits are not enforced: {decision.error}")
            return Decision("unavailable", 200, error=decision.error, _finish=decision._finish)
        if decision.error:
            self._log.warn(f"a check is {decision.outcome}: {decision.error}")
        return decision


_CHECK, _ACHECK = Client.check, Client.acheck


async def acheck_for_middleware(
    client: Client, attributes: Attributes, cost: int, **options: Any
) -> Decision:
    """Calls `acheck`, unless a test or a subclass has replaced only `check`.

    The caller must call `finish`.
    """
    check, acheck = (
        getattr(client.check, "__func__", None),
        getattr(client.acheck, "__func__", None),
    )
    with promising_finish():
        if check is not _CHECK and acheck is _ACHECK:
            return await asyncio.to_thread(client.check, attributes, cost, renew=True, **options)
        return await client.acheck(attributes, cost, renew=True, **options)

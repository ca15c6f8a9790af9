"""Reliable delivery of the requests that end a reservation or renew or free a concurrency slot."""

import asyncio
import math
from collections.abc import Callable

from ._background import BackgroundQueue
from ._calls import post
from ._connection import Request, Response
from ._decision import Decision, validation_error
from ._errors import UnavailableError
from ._region import Region
from ._renewal import renewer
from ._steps import Steps, monotonic, run, run_async, sleep, spawn

RETRY_DELAYS_SECONDS = (0.05, 0.3, 1.0)
MAX_RETRY_SECONDS = 1.0
# A body of this size fits the server's buffers, so a slow customer cannot prolong the response.
MAX_BUFFERED_BYTES = 64 * 1024
EXPIRED = "it had already expired"

_releases = BackgroundQueue(capacity=10_000)


def read_settlement(response: Response) -> Response:
    if response.status >= 500:
        raise ValueError(f"the node responded with status {response.status}")
    return response


def rejection_of(response: Response) -> str | None:
    """Returns the reason why the node rejected a settlement, if it did."""
    if response.status == 200:
        return None
    if response.status == 404:
        return EXPIRED
    return validation_error(response) or f"the node responded with status {response.status}"


def deliver(region: Region, request: Request, granting_node: int) -> Steps[str | None]:
    """Sends an idempotent request with retries. Returns the reason if it fails.

    The granting node goes first, so that it stops tracking the reservation.
    """
    for turn, delay in enumerate((0, *RETRY_DELAYS_SECONDS), granting_node):
        if delay:
            yield from sleep(delay)
        try:
            # A frozen node is worth a try, because it may process the request when it resumes.
            response = yield from region.call(request, read_settlement, turn, even_if_frozen=True)
            return rejection_of(response)
        except UnavailableError as error:
            reason = str(error)
    return reason


def free_in_background(region: Region, request: Request, granting_node: int) -> None:
    """Delivers a request that frees slots or a reservation, without making the caller wait."""

    def free() -> Steps[None]:
        _log_unreleased(region, (yield from deliver(region, request, granting_node)))

    _releases.submit(free())


def refund_in_background(region: Region, request: Request, granting_node: int) -> None:
    """Delivers the receipt of a request with a free status."""

    def refund() -> Steps[None]:
        if reason := (yield from deliver(region, request, granting_node)):
            region.settlement_log.warn(f"a request with a free status is billed: {reason}")

    _releases.submit(refund())


def _log_unreleased(region: Region, reason: str | None) -> None:
    if reason not in (None, EXPIRED):
        region.settlement_log.warn(f"a reservation or concurrency slot was not released: {reason}")


def spawn_to_completion(steps: Callable[[], Steps[None]]) -> asyncio.Future[None]:
    """Runs idempotent steps to completion, even if the caller is cancelled or its loop stops."""

    def finish_in_thread(task: asyncio.Task[None]) -> None:
        # An event loop cancels all tasks when it ends, but then waits for its threads.
        if task.cancelled():
            task.get_loop().run_in_executor(None, run, steps())

    # AnyIO cancels every `await` in a cancelled scope, so another task must send the request.
    task = spawn(run_async(steps()))
    task.add_done_callback(finish_in_thread)
    return asyncio.shield(task)


def renewal_interval(decision: Decision, ttl: float) -> float:
    """A concurrency slot expires after its limit's window, even if the ttl is longer."""
    windows: list[float] = [
        limit["window_ms"] / 1000
        for limit in decision.body.get("limits", ())
        if limit.get("algorithm") == "concurrency"
    ]
    return min([ttl, *windows]) / 3


class Slot:
    """The concurrency slots of one check. It needs no lock, since releasing twice is harmless."""

    def __init__(self, region: Region, token: str, granting_node: int) -> None:
        self._region = region
        self._token = token
        self._node = granting_node
        self._held = True
        self._interval = self._renew_at = math.inf
        self._failed_renewals = 0

    def renew_every(self, seconds: float) -> None:
        """Keeps the slots from expiring until they are released or garbage collected."""
        self._interval = seconds
        self._renew_at = monotonic() + seconds
        renewer.add(self)

    def release(self) -> None:
        if self._claim():
            renewer.discard(self)
            run(self._refund())

    async def arelease(self) -> None:
        if self._claim():
            renewer.discard(self)
            await spawn_to_completion(self._refund)

    def release_in_background(self) -> None:
        """Releases from a callback or a finalizer, which can neither block nor await."""
        # A finalizer may interrupt the renewer, so the renewer is left to discard the slot itself.
        if self._claim():
            free_in_background(self._region, self._refund_request(), self._node)

    def _claim(self) -> bool:
        held = self._held
        self._held = False
        return held

    def _renew(self) -> None:
        if not self._held:
            return renewer.discard(self)
        self._renew_at = math.inf
        request = post("/v1/settle", {"reservation": self._token, "actual": 0, "final": False})
        node = self._node + self._failed_renewals  # Each retry tries the next node.
        try:
            response = run(self._region.call(request, read_settlement, node))
        except UnavailableError as error:
            reason: str | None = str(error)
        else:
            reason = rejection_of(response)
            match response.json():
                case {"reservation": str(token)}:
                    self._token = token

        # A release does not wait for a renewal in flight, since the previous token is still valid.
        if reason and self._held:
            self._region.settlement_log.warn(f"a concurrency slot was not renewed: {reason}")
        if reason != EXPIRED:
            self._failed_renewals = self._failed_renewals + 1 if reason else 0
            pause = min(MAX_RETRY_SECONDS, self._interval / 3) if reason else self._interval
            self._renew_at = monotonic() + pause

    def _refund_request(self) -> Request:
        return post("/v1/refund", {"reservation": self._token})

    def _refund(self) -> Steps[None]:
        # Waiting for one attempt lets the customer's next request find the slot free.
        request = self._refund_request()
        try:
            response = yield from self._region.call(request, read_settlement, self._node)
        except UnavailableError:
            free_in_background(self._region, request, self._node)
        else:
            _log_unreleased(self._region, rejection_of(response))

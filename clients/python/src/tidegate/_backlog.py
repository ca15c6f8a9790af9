"""Checks that failed open, and their delivery once a node is back."""

import atexit
import heapq
import math
import os
import random
import time
from contextlib import suppress
from dataclasses import dataclass, field
from threading import RLock
from weakref import WeakSet

from ._connection import Request, Response
from ._errors import NotSentError, UnavailableError
from ._fork import reset_after_fork
from ._losses import Losses
from ._region import Region
from ._steps import Steps, monotonic, run, sleep, start_thread

MAX_BYTES = 16 << 20
ENTRY_BYTES = 200
# A node rejects a delivery of more checks.
MAX_CHECKS = 1_000_000_000
MAX_WORKERS = 4
CLOSE_SECONDS = 5.0
# A node must still know the idempotency key when the last attempt arrives.
GIVE_UP_SECONDS = 600.0
FIRST_RETRY_SECONDS = 0.2
LAST_RETRY_SECONDS = 1.5
UNREACHABLE_SECONDS = 0.5
POLL_SECONDS = 0.05
# A token that is being replaced, or a proxy that has lost its route.
RETRIED_STATUSES = (401, 403, 404)


@dataclass(order=True, slots=True)
class _Entry:
    """Equal checks. Once a node may have seen the key, the count never changes."""

    due: float
    body: bytes = field(compare=False)
    status: int = field(compare=False)  # Of their responses, or 0 if it is never free.
    count: int = field(default=0, compare=False)
    key: str = field(default_factory=lambda: os.urandom(16).hex(), compare=False)
    first_sent: float = field(default=math.inf, compare=False)
    pause: float = field(default=FIRST_RETRY_SECONDS, compare=False)


class Backlog:
    """Delivers from daemon threads, which exist only while there is something to deliver or log."""

    def __init__(self, region: Region) -> None:
        self._region = region
        self._reset()
        reset_after_fork(self)  # Otherwise both processes would bill the same checks.
        _backlogs.add(self)

    def _reset(self) -> None:
        self._lock = RLock()
        self._queue: list[_Entry] = []  # A heap.
        # The entries of the queue that may still grow, by body and status.
        self._unsent: dict[tuple[bytes, int], _Entry] = {}
        self._in_flight: dict[str, _Entry] = {}
        self._bytes = 0
        self._workers = 0
        self._resume_at = self._unreachable_at = -math.inf
        self._losses = Losses()

    def add(self, request: Request, was_sent: bool, status: int) -> None:
        """Takes a request that failed open. It is delivered only if nothing else can bill it."""
        status = status if status >= 300 else 0
        with self._lock:
            if request.path != "/v1/check":
                self._losses.add("dropped: they are reservations", request.body)
            elif was_sent:
                self._losses.add("doubtful: a node may have billed them", request.body)
            elif request.idempotency_key is not None:
                self._losses.add("doubtful: they have an idempotency key", request.body)
            elif entry := self._unsent.get((request.body, status)):
                entry.count += 1
            elif self._bytes + len(request.body) + ENTRY_BYTES > MAX_BYTES:
                self._losses.add("dropped: the memory for them is full", request.body)
            else:
                self._put(_Entry(monotonic(), request.body, status, 1))
            self._start_workers()

    def drain(self, deadline: float, *, awaits_nodes: bool) -> Steps[None]:
        """Waits for the deliveries until the deadline, and logs what is left."""
        started = monotonic()
        with self._lock:
            self._resume_at = started
            self._start_workers()
        while self._bytes and monotonic() < deadline:
            if not awaits_nodes and self._unreachable_at >= started:
                break
            yield from sleep(0.01)

        with self._lock:
            for entry in (*self._queue, *self._in_flight.values()):
                is_doubtful = entry.first_sent < math.inf or entry.key in self._in_flight
                verdict = "doubtful" if is_doubtful else "dropped"
                self._losses.add(f"{verdict}: the client was closed", entry.body, entry.count)
            self._queue, self._unsent, self._in_flight, self._bytes = [], {}, {}, 0
        self._losses.log()

    def _put(self, entry: _Entry) -> None:
        if entry.first_sent == math.inf:
            equal = self._unsent.setdefault((entry.body, entry.status), entry)
            if equal is not entry:
                equal.count += entry.count
                return
        heapq.heappush(self._queue, entry)
        self._bytes += len(entry.body) + ENTRY_BYTES

    def _start_workers(self) -> None:
        wanted = max(len(self._queue) + len(self._in_flight), bool(self._losses))
        with suppress(OSError):  # The next check that fails open tries again.
            while self._workers < min(wanted, MAX_WORKERS):
                start_thread(self._work)
                self._workers += 1

    def _work(self) -> None:
        while True:
            self._losses.log_if_due()
            with self._lock:
                if not self._bytes and not self._losses:
                    self._workers -= 1
                    return
                entry = self._take()
            if entry is None or not self._deliver(entry):
                time.sleep(POLL_SECONDS)

    def _take(self) -> _Entry | None:
        if not self._queue or monotonic() < max(self._queue[0].due, self._resume_at):
            return None
        entry = heapq.heappop(self._queue)
        self._in_flight[entry.key] = entry
        if entry.first_sent == math.inf:
            del self._unsent[entry.body, entry.status]
            if entry.count > MAX_CHECKS:
                self._put(_Entry(entry.due, entry.body, entry.status, entry.count - MAX_CHECKS))
                entry.count = MAX_CHECKS
        return entry

    def _deliver(self, entry: _Entry) -> bool:
        """Makes one attempt, and returns whether the entry is finished."""
        started = monotonic()
        if started - entry.first_sent > GIVE_UP_SECONDS:
            self._finish(entry, "doubtful: no node confirmed their delivery", entry.count)
            return True

        query = f"count={entry.count}" + (f"&status={entry.status}" if entry.status else "")
        request = Request("POST", f"/v1/deliver?{query}", entry.body, entry.key)
        try:
            response = run(self._region.call(request, lambda response: response))
        except NotSentError:
            self._resume_at = monotonic() + UNREACHABLE_SECONDS
            self._retry(entry)
            self._unreachable_at = started
            return False
        except UnavailableError:
            response = Response()

        match response.status, response.json():
            case 200, {"accepted": int(accepted)}:
                self._finish(
                    entry,
                    "dropped: they exceed a quota, or their caller is blocked",
                    entry.count - accepted,
                )
            case status, _ if 400 <= status < 500 and status not in RETRIED_STATUSES:
                self._finish(entry, f"dropped: a node rejected them with {status}", entry.count)
            case _:
                entry.first_sent = min(entry.first_sent, started)
                entry.due = monotonic() + entry.pause * random.uniform(0.75, 1)
                entry.pause = min(2 * entry.pause, LAST_RETRY_SECONDS)
                self._retry(entry)
                return False
        return True

    def _retry(self, entry: _Entry) -> None:
        with self._lock:
            if self._in_flight.pop(entry.key, None):  # Unless `drain` has given up on it.
                self._put(entry)
                self._bytes -= len(entry.body) + ENTRY_BYTES

    def _finish(self, entry: _Entry, reason: str, lost: int) -> None:
        with self._lock:
            if self._in_flight.pop(entry.key, None):
                if lost > 0:
                    self._losses.add(reason, entry.body, lost)
                self._bytes -= len(entry.body) + ENTRY_BYTES


_backlogs: WeakSet[Backlog] = WeakSet()


@atexit.register
def _drain_all() -> None:
    # A script or a test suite that runs without any node must still exit promptly.
    deadline = monotonic() + CLOSE_SECONDS
    for backlog in list(_backlogs):
        run(backlog.drain(deadline, awaits_nodes=False))

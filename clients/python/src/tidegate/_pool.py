"""Idle connections to one node, and the permits that bound the checks in flight."""

from collections import OrderedDict, deque
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from threading import RLock

from ._connection import Connection
from ._errors import NotSentError, OverloadedError
from ._steps import Steps, Wait

MAX_QUEUED_CHECKS = 10_000


@dataclass
class _Lane:
    """A FIFO semaphore. Each waiter maps to the number of permits that it needs."""

    available: int
    queued: int = 0
    waiters: OrderedDict[Future[bool], int] = field(default_factory=OrderedDict)


class Pool:
    """Shares connections among all callers, and keeps separate permits for each event loop.

    Waiting for a permit has no timeout. With shared permits, a blocking call made inside an
    event loop would deadlock on those held by that loop's own tasks.
    """

    def __init__(self, size: int) -> None:
        self._size = size
        self._lock = RLock()
        self._lanes: dict[object, _Lane] = {}
        self._idle: deque[Connection] = deque()

    def acquire(self, loop: object, permits: int) -> Steps[None]:
        """Waits for permits. Raises `OverloadedError`, or `NotSentError` if the node goes down."""
        with self._lock:
            lane = self._lanes.get(loop) or self._lanes.setdefault(loop, _Lane(self._size))
            if not lane.waiters and permits <= lane.available:
                lane.available -= permits
                return
            if lane.queued + permits > MAX_QUEUED_CHECKS:
                raise OverloadedError(f"the client's queue of {MAX_QUEUED_CHECKS} checks is full")
            granted: Future[bool] = Future()
            lane.waiters[granted] = permits
            lane.queued += permits

        try:
            yield Wait(granted, None)
        except GeneratorExit:
            with self._lock:
                if not granted.done():
                    lane.queued -= lane.waiters.pop(granted)
                    self.release(loop, 0)  # A smaller request behind this one may fit.
                elif granted.result():
                    self.release(loop, permits)
            raise
        if not granted.result():
            raise NotSentError("the node was marked down while the request was queued")

    def release(self, loop: object, permits: int) -> None:
        with self._lock:
            lane = self._lanes[loop]
            lane.available += permits
            while lane.waiters and next(iter(lane.waiters.values())) <= lane.available:
                granted, needed = lane.waiters.popitem(last=False)
                lane.queued -= needed
                lane.available -= needed
                granted.set_result(True)
            if lane.available == self._size:
                del self._lanes[loop]

    def evict_waiters(self) -> None:
        """Sends all queued requests on to another node."""
        with self._lock:
            for lane in list(self._lanes.values()):
                lane.queued = 0
                while lane.waiters:
                    granted, _ = lane.waiters.popitem(last=False)
                    granted.set_result(False)

    def has_idle(self) -> bool:
        return bool(self._idle)

    def take_idle(self) -> Connection | None:
        with suppress(IndexError):
            while (connection := self._idle.pop()).is_stale():
                connection.close()
            return connection
        return None

    def put_idle(self, connection: Connection) -> None:
        if connection.reusable and len(self._idle) < self._size:
            self._idle.append(connection)
        else:
            connection.close()

    def close_idle(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

"""Bounded background work, which delays neither a response nor process exit."""

import errno
import os
from collections import deque
from threading import RLock

from ._log import ThrottledLog
from ._steps import Steps, run, start_thread

MAX_WORKERS = 64


class BackgroundQueue:
    """Runs jobs on daemon threads, which exist only while there is work."""

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._log = ThrottledLog()
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._lock = RLock()
        self._jobs: deque[Steps[None]] = deque()
        self._workers = 0

    def submit(self, job: Steps[None]) -> bool:
        """Returns whether the job was accepted, and logs the reason if not."""
        try:
            with self._lock:
                if len(self._jobs) >= self._capacity:
                    raise OSError(errno.ENOBUFS, "the background queue is full")
                if self._workers < MAX_WORKERS:
                    start_thread(self._work)
                    self._workers += 1
                self._jobs.append(job)
        except OSError as error:
            self._log.warn(f"concurrency slots may be held until they expire: {error}")
            return False
        return True

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._jobs:
                    self._workers -= 1
                    return
                job = self._jobs.popleft()
            try:
                run(job)
            except Exception as error:  # The remaining jobs still need this worker.
                self._log.warn(f"concurrency slots may be held until they expire: {error}")

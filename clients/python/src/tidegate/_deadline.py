"""Timeouts that measure the node, and exclude delays in this process."""

import socket
import ssl
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from ._steps import Steps, T, Wait, monotonic

SLICES = 8


class Deadline:
    """A time budget that is spent in slices, so a stall of any length costs only one slice."""

    def __init__(self, seconds: float, setting: str) -> None:
        self.remaining = seconds
        self._slice = seconds / SLICES
        self._setting = setting

    def wait(self, target: int | Future[Any], *, write: bool = False) -> Steps[None]:
        """Waits for up to one slice, or raises `TimeoutError` if the budget is already spent.

        It never raises after waiting, so the caller always gets to poll the target once more.
        """
        if self.remaining <= 0:
            raise TimeoutError(f"`{self._setting}` expired")
        seconds = min(self._slice, self.remaining)
        started = monotonic()
        yield Wait(target, seconds, write)
        self.remaining -= min(seconds, monotonic() - started)

    def perform(
        self, sock: socket.socket, operation: Callable[[], T], *, write: bool = False
    ) -> Steps[T]:
        """Retries an operation on a non-blocking socket until it completes."""
        while True:
            try:
                return operation()
            except BlockingIOError:
                pass
            except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as want:
                write = isinstance(want, ssl.SSLWantWriteError)
            yield from self.wait(sock.fileno(), write=write)

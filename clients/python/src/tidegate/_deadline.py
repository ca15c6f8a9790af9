"""The deadline of a check."""

import math
from concurrent.futures import Future
from time import monotonic
from typing import Any

from ._steps import Steps, Wait

EXTENSION_SECONDS_MAX = 1.0


class Deadline:
    """The time that a check may wait for a node. It leaves out delays in this process.

    Otherwise a burst would make its own checks late, and would pass by failing open.
    """

    def __init__(self, length: float) -> None:
        self.began = monotonic()
        self.length = length
        self._left = length

    def age(self) -> float:
        return monotonic() - self.began

    def left(self) -> float:
        return max(0, min(self._left, self.length + EXTENSION_SECONDS_MAX - self.age()))

    def restart(self) -> None:
        self._left = self.length

    def wait(
        self, target: int | Future[Any], seconds: float = math.inf, *, write: bool = False
    ) -> Steps[None]:
        """Waits until the target is ready, for `seconds` at most. Waking late uses no time."""
        start, seconds = monotonic(), min(seconds, self.left())
        yield Wait(target, start + seconds, write)
        self._left -= min(seconds, monotonic() - start)

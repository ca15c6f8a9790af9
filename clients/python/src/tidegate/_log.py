"""Rate-limited logging."""

import logging

from ._steps import monotonic

INTERVAL_SECONDS = 10.0


class ThrottledLog:
    """Logs one warning per interval. No lock is needed: a race only logs an extra line."""

    def __init__(self) -> None:
        self._next_line = 0.0
        self._skipped = 0

    def warn(self, message: str) -> None:
        if monotonic() < self._next_line:
            self._skipped += 1
            return
        self._next_line = monotonic() + INTERVAL_SECONDS
        more = f" ({self._skipped} similar warnings suppressed)" if self._skipped else ""
        self._skipped = 0
        logging.getLogger("tidegate").warning("Tidegate: %s%s", message, more)

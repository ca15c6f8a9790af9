"""Retry delays for `acquire`."""

import random

from ._decision import Decision
from ._errors import NotAllowedError
from ._steps import monotonic

FIRST_SECONDS = 0.01
LAST_SECONDS = 1.0
MAX_JITTER_SECONDS = 0.25
FINAL_REASONS = ("cost_exceeds_limit", "blocked")


class Backoff:
    """Exponential backoff with jitter, up to a deadline."""

    def __init__(self, timeout: float) -> None:
        if not timeout >= 0:
            raise ValueError(f"timeout must be 0 or more seconds, not {timeout}")
        self._deadline = monotonic() + timeout
        self._seconds = FIRST_SECONDS

    def after(self, decision: Decision) -> float:
        """Returns the seconds until the next check, or raises `NotAllowedError`."""
        left = self._deadline - monotonic()
        pause, self._seconds = self._seconds, min(2 * self._seconds, LAST_SECONDS)
        if decision.outcome == "denied":
            pause = max(pause, (decision.body.get("retry_after_ms") or 0) / 1000)
            hopeless = pause > left or decision.body.get("reason") in FINAL_REASONS
        else:
            # A silent node may have billed the check, and would bill a new one again.
            is_doubtful = decision._was_sent and not decision.body
            hopeless = decision.outcome == "invalid" or is_doubtful or left <= 0
        if hopeless:
            raise NotAllowedError(decision)
        # Without jitter, all callers of one limit would retry at the same moment.
        return min(left, pause + random.uniform(0, min(pause / 4, MAX_JITTER_SECONDS)))

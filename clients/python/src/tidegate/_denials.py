"""Recent denials, which stand in for the node's decision while no node responds."""

import json
import math
import re
from collections import OrderedDict
from collections.abc import Callable
from threading import RLock
from typing import NamedTuple

from ._decision import Decision
from ._fork import reset_after_fork
from ._problem import denial_status
from ._steps import monotonic

MAX_DENIALS = 10_000
MAX_BYTES = 16 << 20


class _Denial(NamedTuple):
    made_at: float
    retry_at: float | None
    result: str
    """The headers and the body as JSON, which takes a fraction of their memory."""


class Denials:
    """The latest denials, by the body of their check."""

    def __init__(self, last_answer: Callable[[], float]) -> None:
        self._last_answer = last_answer
        self._reset()
        reset_after_fork(self)

    def _reset(self) -> None:
        self._lock = RLock()
        self._denials: OrderedDict[bytes, _Denial] = OrderedDict()
        self._bytes = 0
        self._last_failure = self._previous_outage = -math.inf

    def apply(self, check: bytes, decision: Decision) -> Decision:
        """Learns from a node's decision, or replaces a missing one with a denial."""
        if decision.outcome == "denied":
            self._remember(check, decision)
        elif decision._may_fail_open:
            return denial if (denial := self._recall(check)) is not None else decision
        elif self._denials and decision.outcome == "admitted":
            self._forget(check)
        return decision

    def _remember(self, check: bytes, decision: Decision) -> None:
        now = monotonic()
        wait_ms = decision.body.get("retry_after_ms")
        wait = wait_ms / 1000 if isinstance(wait_ms, int | float) else decision.retry_after
        result = json.dumps([decision.headers, decision.body], separators=(",", ":"))
        with self._lock:
            self._forget(check)
            self._denials[check] = _Denial(now, None if wait is None else now + wait, result)
            self._bytes += len(check) + len(result)
            while len(self._denials) > MAX_DENIALS or self._bytes > MAX_BYTES:
                self._forget(next(iter(self._denials)))

    def _forget(self, check: bytes) -> None:
        with self._lock:
            if denial := self._denials.pop(check, None):
                self._bytes -= len(check) + len(denial.result)

    def _recall(self, check: bytes) -> Decision | None:
        with self._lock:
            if self._last_answer() > self._last_failure:
                self._previous_outage = self._last_failure
            now = self._last_failure = monotonic()
            denial = self._denials.get(check)
        if denial is None:
            return None
        if denial.retry_at is None:
            holds = denial.made_at > self._previous_outage
        else:
            holds = now < denial.retry_at
        return _aged(denial, now) if holds else None


def _aged(denial: _Denial, now: float) -> Decision:
    """Returns the denial with its relative times counted down."""
    headers, body = json.loads(denial.result)
    age = now - denial.made_at
    for state in (body, *body.get("limits", ())):
        for name in ("retry_after_ms", "reset_after_ms"):
            if isinstance(state.get(name), int):
                state[name] = max(0, state[name] - int(age * 1000))
    if denial.retry_at is not None:
        headers["retry-after"] = str(math.ceil(denial.retry_at - now))
    if "ratelimit" in headers:
        headers["ratelimit"] = re.sub(
            r"(;[tw]=)(\d+)",
            lambda reset: f"{reset[1]}{max(0, int(reset[2]) - int(age))}",
            headers["ratelimit"],
        )
    return Decision("denied", denial_status(body), headers, body=body)

"""Sums up the usage that a client served but could not bill, for the log."""

import json
import logging
from collections import Counter
from threading import RLock

from ._log import INTERVAL_SECONDS
from ._steps import monotonic

MAX_UNIT_NAMES = 16


class Losses:
    """Checks and their units, by the reason why they were left out. It keeps no attributes."""

    def __init__(self) -> None:
        self._lock = RLock()
        self._sums: dict[str, tuple[int, Counter[str]]] = {}
        self._next_line = 0.0

    def __bool__(self) -> bool:
        return bool(self._sums)

    def add(self, reason: str, check: bytes, count: int = 1) -> None:
        fields = json.loads(check)
        costs = fields["costs"].items() if isinstance(fields.get("costs"), dict) else ()
        with self._lock:
            checks, units = self._sums.get(reason, (0, Counter()))
            for name, amount in [("units", fields["cost"]), *costs]:
                if isinstance(amount, int):  # No node has validated the check.
                    has_room = name in units or len(units) < MAX_UNIT_NAMES
                    units[name if has_room else "other units"] += amount * count
            self._sums[reason] = checks + count, units

    def log_if_due(self) -> None:
        if self._sums and monotonic() >= self._next_line:
            self.log()

    def log(self) -> None:
        with self._lock:
            sums, self._sums = self._sums, {}
            self._next_line = monotonic() + INTERVAL_SECONDS
        for reason, (checks, units) in sums.items():
            amounts = ", ".join(f"{amount} {name}" for name, amount in units.items())
            logging.getLogger("tidegate").warning(
                "Tidegate: %d checks (%s) failed open and are %s", checks, amounts, reason
            )

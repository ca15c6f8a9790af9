"""Rates that are defined in a service's code, and sent to the node with each check."""

import hashlib
import os
from dataclasses import dataclass
from typing import Any

from ._decision import Decision
from ._errors import PolicyError

LIMIT_NAME = "rate"
MAX_KEY_LENGTH = 512


@dataclass(frozen=True)
class Rate:
    """A quota per window of `seconds`."""

    quota: int
    seconds: int

    def __post_init__(self) -> None:
        if self.quota < 0 or self.seconds < 1:
            raise ValueError(f"a rate needs a quota of 0 or more and a window above 0, not {self}")

    def __str__(self) -> str:
        return f"{self.quota}/{self.seconds}s"

    def algorithm(self, usual: str = "fixed-window") -> str:
        """A quota of 1 is a cooldown, which a window on the clock would end early.

        A bucket refills exactly one window after its use, and is global like those windows.
        """
        is_on_the_clock = usual in ("fixed-window", "sliding-window")
        return "token-bucket" if self.quota == 1 and is_on_the_clock else usual

    def limits(self, algorithm: str) -> list[dict[str, Any]]:
        """Returns the `limits` field of a request."""
        limit = {"name": LIMIT_NAME, "quota": self.quota, "window": f"{self.seconds}s"}
        return [{**limit, "algorithm": algorithm}]


def adapter_attributes(adapter: str, key: str) -> dict[str, str]:
    if len(key) > MAX_KEY_LENGTH:
        # Otherwise a customer could provoke an error, which a framework may swallow.
        key = hashlib.sha256(key.encode(errors="replace")).hexdigest()
    return {"adapter": adapter, "key": key}


def environment_options() -> dict[str, Any]:
    """Returns the client options that an adapter defaults to."""
    variables = {"token": "TIDEGATE_TOKEN", "check_token": "TIDEGATE_CHECK_TOKEN"}
    return {option: value for option, name in variables.items() if (value := os.getenv(name))}


def require_setup(decision: Decision) -> None:
    """Raises `PolicyError` if the node rejected a rate for lack of the policy or the token."""
    error = str(decision.error) if decision.outcome == "invalid" else ""
    if "request_limits" in error:
        raise PolicyError(error)
    if "token" in error:
        raise PolicyError(f"{error} (set TIDEGATE_TOKEN or the `token` option)")

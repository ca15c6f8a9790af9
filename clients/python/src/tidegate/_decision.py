"""What a node's answer means for the service's customer."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Literal

from ._connection import Response

HEADERS = (
    "ratelimit",
    "ratelimit-policy",
    "x-ratelimit-limit",
    "x-ratelimit-remaining",
    "x-ratelimit-reset",
    "retry-after",
)
STORE_REASONS = ("store_unavailable", "store_closed", "overload")


@dataclass(frozen=True)
class Decision:
    """The result of a check."""

    outcome: Literal["admitted", "refused", "unavailable", "invalid"]
    status: int
    """The HTTP status for the customer. It is 200 if the request may go on."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """The headers for the customer, with names in lower case."""
    delay: float = 0.0
    """The seconds that a shaper makes the request wait."""
    answer: Mapping[str, Any] = field(default_factory=dict)
    """The node's JSON answer, if it has decided the check."""
    error: str | None = None
    """Why the check is unavailable or invalid. It is not meant for the customer."""

    @property
    def allowed(self) -> bool:
        """Whether the request may go on, since it is admitted or the client fails open."""
        return self.status == 200

    @property
    def message(self) -> str:
        """The text for the customer, such as "Too Many Requests"."""
        if self.status == 503:
            return "The rate limiter failed, please try again later."
        return HTTPStatus(self.status).phrase

    @property
    def retry_after(self) -> int | None:
        """The seconds in the header `Retry-After`, or `None` if there is no such header."""
        seconds = self.headers.get("retry-after", "")
        return int(seconds) if seconds.isdecimal() else None

    def __bool__(self) -> bool:
        # Otherwise `if client.check(...)` would admit every request.
        return self.allowed


def read_decision(response: Response) -> Decision:
    """Reads the answer to a check. Raises `ValueError` for any other response."""
    answer = _json(response)
    headers = {name: response.headers[name] for name in HEADERS if name in response.headers}
    match response.status, answer:
        case 200, {"allowed": True, "limits": list(), "delay_ms": int(delay) | float(delay)}:
            return Decision("admitted", 200, headers, max(0, delay) / 1000, answer)
        case 200, {"allowed": True, "limits": list()}:
            return Decision("admitted", 200, headers, answer=answer)
        case 429, {"allowed": False, "limits": list(), "reason": reason} if reason in STORE_REASONS:
            # The node's policy has refused the request, so it never fails open.
            headers = {"retry-after": headers.get("retry-after", "1")}
            error = f"the node refused because of its store: {reason}"
            return Decision("unavailable", 503, headers, answer=answer, error=error)
        case 429, {"allowed": False, "limits": list()}:
            return Decision("refused", 429, headers, answer=answer)
        case 400, {"status": 400, "detail": str(detail)}:
            return Decision("invalid", 500, error=str(answer.get("errors") or detail))
    raise ValueError(f"the answer has the status {response.status}, and no decision")


def read_usage(response: Response) -> list[Mapping[str, Any]]:
    """Reads the limits in an answer of `/v1/usage`. Raises `ValueError` for any other response."""
    try:
        return [
            {**limit, "policy": policy["policy"]}
            for policy in _json(response)["policies"]
            for limit in policy["limits"]
        ]
    except (KeyError, TypeError):
        raise ValueError(f"the answer has the status {response.status}, and no usage") from None


def _json(response: Response) -> Any:
    try:
        return json.loads(response.body)
    except (ValueError, RecursionError):
        return None

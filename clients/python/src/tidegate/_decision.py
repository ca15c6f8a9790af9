"""Translates a node's decision into an HTTP response."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from ._connection import Response
from ._problem import denial_status, problem_of

if TYPE_CHECKING:
    from ._settlement import Slot

HEADERS = (
    "ratelimit",
    "ratelimit-policy",
    "x-ratelimit-limit",
    "x-ratelimit-remaining",
    "x-ratelimit-reset",
    "retry-after",
)
STORE_REASONS = ("store_unavailable", "store_recovering", "overload")
INVALID_STATUSES = (400, 401, 403, 409, 413, 422)
PROBLEM_TYPE = "application/problem+json"


@dataclass(frozen=True)
class Decision:
    """The result of a check."""

    outcome: Literal["admitted", "denied", "unavailable", "invalid"]
    status: int
    """The HTTP status to respond with, or 200 if the request may proceed."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """The headers to add to your response, with lowercase names."""
    delay: float = 0.0
    """The seconds that a shaper makes the request wait."""
    body: Mapping[str, Any] = field(default_factory=dict)
    """The node's JSON response, if it made a decision."""
    error: str | None = None
    """Why the check is unavailable or invalid. Do not show this to end users."""
    _may_fail_open: bool = field(default=False, repr=False, compare=False)
    _was_sent: bool = field(default=True, repr=False, compare=False)
    _node: int = field(default=0, repr=False, compare=False)
    _slot: "Slot | None" = field(default=None, repr=False, compare=False)
    _finish: Callable[[int], None] | None = field(default=None, repr=False, compare=False)

    def finish(self, status: int) -> None:
        """Takes your response's status, and refunds one in `free_statuses`. It never blocks."""
        if self._finish:
            self._finish(status)

    def release(self) -> None:
        """Frees the concurrency slots that this check took, if any. It is safe to repeat."""
        if self._slot:
            self._slot.release()

    async def arelease(self) -> None:
        """`release` for asyncio. It completes even if the calling task is cancelled."""
        if self._slot:
            await self._slot.arelease()

    @property
    def allowed(self) -> bool:
        """Whether the request may proceed, because it was admitted or failed open."""
        return self.status == 200

    @property
    def problem(self) -> dict[str, Any]:
        """The `application/problem+json` response body, if the request is not allowed."""
        return problem_of(self.status, self.body, self.retry_after)

    @property
    def message(self) -> str:
        """A customer-facing message that says which limit was exceeded and when to retry."""
        problem = self.problem
        return str(problem.get("detail", problem["title"]))

    @property
    def retry_after(self) -> int | None:
        """The `Retry-After` value in seconds, or `None` if absent."""
        seconds = self.headers.get("retry-after", "")
        return int(seconds) if seconds.isdecimal() else None

    def __bool__(self) -> bool:
        # Otherwise `if client.check(...)` would admit every request.
        return self.allowed


def read_decision(response: Response) -> Decision:
    """Parses a check response. Raises `ValueError` for anything else."""
    payload = response.json()
    match response.status, payload:
        case (200, {"allowed": True}) | (429, {"allowed": False}):
            return decision_of(payload, headers_of(response), response.node)
    if detail := validation_error(response):
        return Decision("invalid", 500, error=detail)
    raise ValueError(f"unexpected response with status {response.status}")


def decision_of(payload: Any, headers: Mapping[str, str], node: int) -> Decision:
    """Parses the JSON body of a check response. Raises `ValueError` for anything else."""
    match payload:
        case {"allowed": True, "limits": list(), "delay_ms": int(delay) | float(delay)}:
            return Decision("admitted", 200, headers, max(0, delay) / 1000, payload, _node=node)
        case {"allowed": True, "limits": list()}:
            return Decision("admitted", 200, headers, body=payload, _node=node)
        case {"allowed": False, "limits": list(), "reason": reason} if reason in STORE_REASONS:
            headers = {"retry-after": headers.get("retry-after", "1")}
            error = f"the node reported a store failure: {reason}"
            return Decision("unavailable", 503, headers, body=payload, error=error)
        case {"allowed": False, "limits": list()}:
            return Decision("denied", denial_status(payload), headers, body=payload)
    raise ValueError("the response has no decision")


def headers_of(response: Response) -> dict[str, str]:
    """Returns the rate-limit headers."""
    return {name: response.headers[name] for name in HEADERS if name in response.headers}


def validation_error(response: Response, statuses: Sequence[int] = INVALID_STATUSES) -> str | None:
    """Returns the node's validation error, if any. Rejections by a proxy are ignored."""
    if response.status in statuses and PROBLEM_TYPE in response.headers.get("content-type", ""):
        match problem := response.json():
            case {"status": response.status, "errors": [{"field": name, "message": message}]}:
                return f"{name}: {message}"
            case {"status": response.status, "detail": str(detail)}:
                return str(problem.get("errors") or detail)
    return None

"""What a node's answer means for the service's customer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from ._connection import Response
from ._problem import problem_of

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
MISTAKES = (400, 401, 403, 409, 413, 422)
PROBLEM_TYPE = "application/problem+json"


@dataclass(frozen=True)
class Decision:
    """The result of a check."""

    outcome: Literal["admitted", "denied", "unavailable", "invalid"]
    status: int
    """The HTTP status for the customer. It is 200 if the request may go on."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """The headers for the customer, with names in lower case."""
    delay: float = 0.0
    """The seconds that a shaper makes the request wait."""
    body: Mapping[str, Any] = field(default_factory=dict)
    """The node's JSON answer, if it has decided the check."""
    error: str | None = None
    """Why the check is unavailable or invalid. It is not meant for the customer."""
    _may_fail_open: bool = field(default=False, repr=False, compare=False)
    _node: int = field(default=0, repr=False, compare=False)
    _slot: "Slot | None" = field(default=None, repr=False, compare=False)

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
        """Whether the request may go on, since it is admitted or the client fails open."""
        return self.status == 200

    @property
    def problem(self) -> dict[str, Any]:
        """The customer's body of the type `application/problem+json`, if it is not allowed."""
        return problem_of(self.status, self.body, self.retry_after)

    @property
    def message(self) -> str:
        """The text for the customer, which says what limit is used up, and when it frees."""
        problem = self.problem
        return str(problem.get("detail", problem["title"]))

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
    answer = response.json()
    match response.status, answer:
        case (200, {"allowed": True}) | (429, {"allowed": False}):
            return decision_of(answer, headers_of(response), response.node)
    if mistake := mistake_in(response):
        return Decision("invalid", 500, error=mistake)
    raise ValueError(f"the answer has the status {response.status}, and no decision")


def decision_of(answer: Any, headers: Mapping[str, str], node: int) -> Decision:
    """Reads the JSON of a check's answer. Raises `ValueError` for any other value."""
    match answer:
        case {"allowed": True, "limits": list(), "delay_ms": int(delay) | float(delay)}:
            return Decision("admitted", 200, headers, max(0, delay) / 1000, answer, _node=node)
        case {"allowed": True, "limits": list()}:
            return Decision("admitted", 200, headers, body=answer, _node=node)
        case {"allowed": False, "limits": list(), "reason": reason} if reason in STORE_REASONS:
            headers = {"retry-after": headers.get("retry-after", "1")}
            error = f"the node refused because of its store: {reason}"
            return Decision("unavailable", 503, headers, body=answer, error=error)
        case {"allowed": False, "limits": list()}:
            return Decision("denied", 429, headers, body=answer)
    raise ValueError("the answer has no decision")


def headers_of(response: Response) -> dict[str, str]:
    """Returns the rate-limit headers."""
    return {name: response.headers[name] for name in HEADERS if name in response.headers}


def mistake_in(response: Response, statuses: Sequence[int] = MISTAKES) -> str | None:
    """Returns the mistake that a node has found. The rejection by a proxy is none."""
    if response.status in statuses and PROBLEM_TYPE in response.headers.get("content-type", ""):
        match problem := response.json():
            case {"status": response.status, "errors": [{"field": name, "message": message}]}:
                return f"{name}: {message}"
            case {"status": response.status, "detail": str(detail)}:
                return str(problem.get("errors") or detail)
    return None

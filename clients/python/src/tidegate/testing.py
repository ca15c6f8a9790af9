"""A test double for applications that use the client or its middleware."""

import json
from collections.abc import Callable
from typing import Any

from ._client import Client, OnFailure
from ._connection import Request, Response
from ._decision import Decision
from ._errors import UnavailableError
from ._region import Region
from ._sharing import SharedRequests
from ._steps import Steps, T

__all__ = ["FakeClient"]


class FakeClient(Client):
    """A `Client` that opens no connections. It admits everything until `deny` or `fail`."""

    def __init__(self, *, on_failure: OnFailure | None = None) -> None:
        super().__init__("http://tidegate.invalid", on_failure=on_failure)
        self._region = self._fake = _FakeRegion()
        self._shared = SharedRequests(self._fake, 1)

    @property
    def checks(self) -> list[dict[str, Any]]:
        """The checks, reservations and reports so far, each with `attributes` and `cost`."""
        return self._fake.checks

    def admit(self) -> None:
        """Admits all further checks."""
        self._fake.result = _ADMISSION

    def deny(self, limit: str = "test", retry_after: int = 60) -> None:
        """Denies all further checks, as if `limit` were used up for `retry_after` seconds."""
        self._fake.result = {
            "allowed": False,
            "reason": "limit",
            "policy": "test",
            "limit": limit,
            "remaining": 0,
            "retry_after_ms": retry_after * 1000,
            "limits": [],
        }

    def fail(self) -> None:
        """Acts as if no node responded, so that `on_failure` applies."""
        self._fake.result = None

    def _bridge_outage(self, request: Request, decision: Decision, fails_open: bool) -> Decision:
        return decision  # An earlier `deny` must not outlast `fail`, and nothing is delivered.


_ADMISSION: dict[str, Any] = {"allowed": True, "limits": []}


class _FakeRegion(Region):
    def __init__(self) -> None:
        super().__init__([], 1, 1, 1, lambda *_: None)
        self.checks: list[dict[str, Any]] = []
        self.result: dict[str, Any] | None = _ADMISSION

    def call(
        self,
        request: Request,
        read: Callable[[Response], T],
        first_node: int | None = None,
        *,
        even_if_frozen: bool = False,
    ) -> Steps[T]:
        yield from ()
        sent = json.loads(request.body or "{}")
        checks = sent.get("checks", [sent] if "cost" in sent else [])
        sent.pop("slot_ttl_ms", None)
        self.checks.extend(checks)
        if (result := self.result) is None:
            raise UnavailableError("the fake client was told to fail")

        response = Response()
        response.status = 200
        if not result["allowed"] and request.path in ("/v1/check", "/v1/reserve"):
            response.status = 429
            response.headers["retry-after"] = str(result["retry_after_ms"] // 1000)
        if request.path == "/v1/check/batch":
            result = {"results": [result] * len(checks)}
        elif not checks:
            result = {"policies": []}
        response.body = json.dumps(result).encode()
        return read(response)

"""HTTP API requests and their response parsers."""

import json
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypedDict
from urllib.parse import urlencode

from ._connection import Request, Response
from ._decision import INVALID_STATUSES, Decision, decision_of, headers_of, validation_error
from ._errors import InvalidCheckError
from ._steps import T
from ._tracing import traced

SLOT_TTL_SECONDS = 45  # How long the concurrency slots of a middleware outlive this process.

Attributes = Mapping[str, str]
Limits = Sequence[Mapping[str, Any]] | None
Call = tuple[Request, Callable[[Response], T]]
"""A request and its response parser, which raises `ValueError` on unexpected input."""


class Fields(TypedDict, total=False):
    """The optional fields of a check, a reservation or a report."""

    costs: Mapping[str, int] | None
    limits: Limits
    idempotency_key: str | None
    traceparent: str | None
    request_id: str | None


def _as_dict(value: object) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        raise TypeError(f"a request has strings and numbers, not {type(value).__name__}")
    return dict(value)


_encode = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), default=_as_dict).encode


def post(
    path: str, body: Mapping[str, Any], idempotency_key: str | None = None, **optional: object
) -> Request:
    """Returns a request with `body`, and with the optional fields that are not `None`."""
    text = _encode({**body, **{name: one for name, one in optional.items() if one is not None}})
    return Request("POST", path, text.encode(errors="replace"), idempotency_key)


def check(attributes: Attributes, cost: int, renew: bool, **fields: Any) -> Request:
    body = {"attributes": attributes, "cost": cost}
    if renew:
        body["slot_ttl_ms"] = SLOT_TTL_SECONDS * 1000
    return _charge("/v1/check", body, **fields)


def reserve(
    attributes: Attributes, cost: int, ttl: float, on_expiry: str, **fields: Any
) -> Request:
    terms = {"ttl_ms": math.ceil(ttl * 1000), "on_expiry": on_expiry}
    return _charge("/v1/reserve", {"attributes": attributes, "cost": cost, **terms}, **fields)


def report(attributes: Attributes, cost: int, **fields: Any) -> Call[Decision]:
    def read(response: Response) -> Decision:
        match payload := _parse_body(response):
            case {"allowed": True, "limits": list()}:
                return Decision("admitted", 200, headers_of(response), body=payload)
            case {"allowed": False, "limits": list()}:
                return Decision("denied", 429, headers_of(response), body=payload)
        raise ValueError("the response has no decision")

    return _charge("/v1/report", {"attributes": attributes, "cost": cost}, **fields), read


def batch(checks: Iterable[Mapping[str, Any]]) -> Call[list[Decision]]:
    checks = list(checks)

    def read(response: Response) -> list[Decision]:
        match _parse_body(response):
            case {"results": list(results)} if len(results) == len(checks):
                return [decision_of(result, {}, response.node) for result in results]
        raise ValueError("the response lacks a result for each check")

    return post("/v1/check/batch", {"checks": checks}), read


def usage(attributes: Attributes) -> Call[list[Mapping[str, Any]]]:
    def read(response: Response) -> list[Mapping[str, Any]]:
        try:
            return [
                {**limit, "policy": policy["policy"]}
                for policy in _parse_body(response)["policies"]
                for limit in policy["limits"]
            ]
        except (KeyError, TypeError):
            raise ValueError("the response has no usage") from None

    return Request("GET", f"/v1/usage?{urlencode(attributes, errors='replace')}"), read


def reset(attributes: Attributes, limit: str, policy: str | None, limits: Limits) -> Call[None]:
    def read(response: Response) -> None:
        # A 404 means that no limit matches.
        if not isinstance(_parse_body(response, (*INVALID_STATUSES, 404)), dict):
            raise ValueError("the response is not JSON")

    body = {"attributes": attributes, "limit": limit}
    return post("/v1/reset", body, policy=policy, limits=limits), read


def _charge(
    path: str,
    body: Mapping[str, Any],
    /,
    costs: object = None,
    limits: object = None,
    idempotency_key: str | None = None,
    traceparent: str | None = None,
    request_id: str | None = None,
) -> Request:
    request = post(path, body, idempotency_key, costs=costs, limits=limits)
    return traced(request, traceparent, request_id)


def _parse_body(response: Response, invalid_statuses: Sequence[int] = INVALID_STATUSES) -> Any:
    if response.status == 200:
        return response.json()
    if detail := validation_error(response, invalid_statuses):
        raise InvalidCheckError(detail)
    raise ValueError(f"unexpected response with status {response.status}")

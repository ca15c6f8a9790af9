"""Denial response bodies, as RFC 9457 problem details."""

import math
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

QUOTA_EXCEEDED = "https://iana.org/assignments/http-problem-types#quota-exceeded"
MAX_OUTAGE_RETRY_AFTER_MS = 5000
SENTENCES = {
    "quota_elsewhere": "The {} has no capacity at the moment.",
    "too_many_reservations": "The {} has no capacity at the moment.",
    "max_reserve": "The {} has no capacity at the moment.",
    "banned": "You have exceeded the {}, and are locked out.",
    "blocked": "The {} blocks all your requests.",
    "cost_exceeds_limit": "This request needs more than the {} allows.",
}


def denial_status(payload: Mapping[str, Any]) -> int:
    """The status with which to pass a denial on to the customer."""
    return 401 if payload.get("reason") == "unknown_key" else 429


def problem_of(status: int, payload: Mapping[str, Any], retry_after: int | None) -> dict[str, Any]:
    problem = {"type": "about:blank", "title": HTTPStatus(status).phrase, "status": status}
    if status == 503:
        problem["detail"] = "The rate limiter failed, please try again later."
    if status == 401:
        problem["detail"] = "The API key is unknown, or has been revoked."
    if status == 429:
        detail = "Your requests are blocked."  # A block without a policy names no limit.
        if limit := payload.get("limit"):
            left = payload.get("remaining")
            fallback = f"The {{}} has only {left} left." if left else "The {} is used up."
            detail = SENTENCES.get(payload.get("reason", ""), fallback).format(f'limit "{limit}"')
        problem |= {"type": QUOTA_EXCEEDED, "detail": detail}
        if limit:
            problem["violated-policies"] = [limit]
        if retry_after is not None:
            problem |= {
                "detail": f"{detail} {_advice(payload, retry_after)}",
                "retry_after": retry_after,
            }
    return problem


def _advice(payload: Mapping[str, Any], retry_after: int) -> str:
    """Says when to retry. Refunded reservations may free quota before a fixed window ends."""
    fixed = [
        (one["policy"], one["name"])
        for one in payload["limits"]
        if one["algorithm"] == "fixed-window"
    ]
    end_ms, retry_ms = payload.get("reset_after_ms") or 0, payload.get("retry_after_ms") or 0
    # If only the node's share is exhausted, the quota returns with the store.
    awaits_store = payload.get("degraded") and retry_ms <= MAX_OUTAGE_RETRY_AFTER_MS
    if (
        payload["reason"] == "limit"
        and not awaits_store
        and (payload["policy"], payload["limit"]) in fixed
        and end_ms > retry_ms + 1000
    ):
        end = _format_duration(math.ceil(end_ms / 1000))
        return f"It resets in {end}, but quota may free up sooner as in-flight requests finish."
    return f"Try again in {_format_duration(retry_after)}."


def _format_duration(seconds: int) -> str:
    for unit, length, max_count in (("second", 1, 120), ("minute", 60, 120), ("hour", 3600, 48)):
        if seconds < max_count * length:
            return "1 second" if seconds == 1 else f"{math.ceil(seconds / length)} {unit}s"
    return f"{math.ceil(seconds / 86400)} days"

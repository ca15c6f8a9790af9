"""The headers that tie a check to the application's trace and request."""

import re
import sys

from ._connection import Request

TRACEPARENT = re.compile("[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}")
REQUEST_ID = re.compile("[!-~]{1,128}")


def traced(request: Request, traceparent: str | None, request_id: str | None) -> Request:
    """Adds the active OpenTelemetry span, or else `traceparent`, and the request's ID."""
    # End users control both values, so a malformed one must not reach the node or fail the check.
    parent = _active_span() or _if_valid(TRACEPARENT, traceparent)
    request_id = _if_valid(REQUEST_ID, request_id)
    if parent or request_id:
        return request._replace(traceparent=parent, request_id=request_id)
    return request


def _if_valid(pattern: re.Pattern[str], value: str | None) -> str | None:
    return value if value and pattern.fullmatch(value) else None


def _active_span() -> str | None:
    # An application that has a span has imported the module, so it is no dependency of ours.
    current_span = getattr(sys.modules.get("opentelemetry.trace"), "get_current_span", None)
    if current_span is None or not (span := current_span().get_span_context()).is_valid:
        return None
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}"

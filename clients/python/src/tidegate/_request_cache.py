"""Per-request state for Flask-Limiter and slowapi.

Both call `hit` and later query the storage for their headers, without passing it the request.
A context variable cannot link those calls: it outlives the request in a WSGI thread, and slowapi
renders a sync route's denial in another context. So the request is found on the call stack.
If a new version of either library defeats this, the only cost is an extra query.
"""

import sys
from types import FrameType
from typing import Any

CACHE_KEY = "tidegate.limits"


def request_state() -> tuple[dict[Any, Any], dict[str, Any]]:
    """Returns the current request's cache and tracing fields, if one of the libraries called."""
    caller = sys._getframe()
    while caller.f_back and _package(caller) in ("tidegate", "limits"):
        caller = caller.f_back

    state: dict[str, Any] = {}
    traceparent = request_id = None
    if _package(caller) == "flask_limiter" and sys.modules["flask"].has_request_context():
        state = sys.modules["flask"].request.environ
        traceparent, request_id = state.get("HTTP_TRACEPARENT"), state.get("HTTP_X_REQUEST_ID")
    elif _package(caller) == "slowapi":
        state = _asgi_scope(caller) or _asgi_scope(caller.f_back) or {}
        headers = dict(state.get("headers", ()))
        traceparent = headers.get(b"traceparent", b"").decode("latin-1")
        request_id = headers.get(b"x-request-id", b"").decode("latin-1")
    return state.setdefault(CACHE_KEY, {}), {"traceparent": traceparent, "request_id": request_id}


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _asgi_scope(frame: FrameType | None) -> Any:
    names = frame.f_locals if frame else {}
    request = names.get("request", getattr(names.get("self"), "request", None))
    is_request = isinstance(request, sys.modules["starlette.requests"].Request)
    return request.scope if request is not None and is_request else None

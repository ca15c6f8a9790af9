"""Wraps a sync or async view in a rate limit check."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from asgiref.sync import iscoroutinefunction, sync_to_async
from django.core.exceptions import BadRequest, PermissionDenied, SuspiciousOperation
from django.http import Http404, HttpRequest, HttpResponseBase

from .._attributes import Key, request_attributes
from .._calls import Limits
from .._client import OnFailure, acheck_for_middleware
from .._decision import Decision
from .._errors import NotAllowedError
from .._finish import promising_finish
from .._passes import State, enter_pass, recall_pass
from .._proxies import AddressError, address_error, asgi_peer
from .._rate import require_setup
from ._release import defer_release
from ._settings import current_settings, meta_key

View = Callable[..., Any]


class Check(NamedTuple):
    """The arguments of a pending check."""

    attributes: dict[str, str]
    cost: int
    on_failure: OnFailure
    limits: Limits = None

    def send(self, request: HttpRequest) -> Decision:
        client = current_settings().client
        with promising_finish():
            return client.check(self.attributes, self.cost, renew=True, **self._options(request))

    async def asend(self, request: HttpRequest) -> Decision:
        client, options = current_settings().client, self._options(request)
        return await acheck_for_middleware(client, self.attributes, self.cost, **options)

    def _options(self, request: HttpRequest) -> dict[str, Any]:
        return {
            "on_failure": self.on_failure,
            "limits": self.limits,
            "traceparent": request.META.get("HTTP_TRACEPARENT"),
            "request_id": request.META.get("HTTP_X_REQUEST_ID"),
        }


Plan = Check | Decision | None
"""A check to send, a decision already made locally, or `None` to skip the request."""


def client_address(request: HttpRequest) -> str | None:
    """Returns the client IP, or raises `AddressError`."""
    options = current_settings()
    if options.read_address:
        address = options.read_address(request)
        if address is None:
            raise address_error("the address from RATELIMIT_IP_META_KEY is missing or malformed")
        return str(address)

    peer = request.META.get("REMOTE_ADDR") or asgi_peer(getattr(request, "scope", {}))
    return options.proxies.client_address(peer, lambda name: request.META.get(meta_key(name), ""))


def state_of(request: HttpRequest) -> State:
    """Returns the same state for a request and for the REST framework's wrapper of it."""
    state: State = vars(vars(request).get("_request", request))
    return state


def attributes_of(request: HttpRequest, key: Key) -> dict[str, str]:
    return request_attributes(request.path_info, request.method or "", client_address(request), key)


def denial(request: HttpRequest, decision: Decision) -> HttpResponseBase:
    """Builds the response to a denied request using the `handler` option."""
    return with_headers(current_settings().handler(request, decision), decision)


def guard(
    view: View,
    plan: Callable[[HttpRequest], Plan],
    *,
    block: bool = True,
    deny: Callable[[HttpRequest, Decision], HttpResponseBase] = denial,
) -> View:
    """Wraps a view in the check that `plan` returns for each request."""

    def plan_or_reject(request: HttpRequest) -> Plan:
        try:
            check = plan(request)
        except AddressError as error:
            return error.decision
        # The outer limiter holds the slot, and adds the headers.
        return check if recall_pass(state_of(request), check) is None else None

    def sync_view(request: HttpRequest, /, *args: Any, **kwargs: Any) -> Any:
        check = plan_or_reject(request)
        if check is None:
            return view(request, *args, **kwargs)
        decision = check.send(request) if isinstance(check, Check) else check

        leave = enter_pass(state_of(request), check, decision)
        response = None
        try:
            if not _apply(decision, check, request, block):
                return deny(request, decision)
            if decision.delay:
                time.sleep(decision.delay)
            response = view(request, *args, **kwargs)
            return with_headers(response, decision)
        except Exception as error:
            decision.finish(_status_of(error))
            raise
        finally:
            decision.finish(getattr(response, "status_code", 200))
            leave()
            if not defer_release(request, response, decision):
                decision.release()

    async def async_view(request: HttpRequest, /, *args: Any, **kwargs: Any) -> Any:
        # A key such as `request.user` queries the database, which Django forbids in an event loop.
        check = await sync_to_async(plan_or_reject)(request)
        if check is None:
            return await view(request, *args, **kwargs)
        decision = await check.asend(request) if isinstance(check, Check) else check

        leave = enter_pass(state_of(request), check, decision)
        response = None
        try:
            if not _apply(decision, check, request, block):
                return await sync_to_async(deny)(request, decision)
            if decision.delay:
                await asyncio.sleep(decision.delay)
            response = await view(request, *args, **kwargs)
            return with_headers(response, decision)
        except asyncio.CancelledError:
            if decision._slot:
                # A disconnect cannot stop a sync view. Queue a no-op on its thread to wait for it.
                await sync_to_async(lambda: None)()
            raise
        except Exception as error:
            decision.finish(_status_of(error))
            raise
        finally:
            decision.finish(getattr(response, "status_code", 200))
            leave()
            if not defer_release(request, response, decision):
                await decision.arelease()

    return async_view if _is_async(view) else sync_view


def _status_of(error: Exception) -> int:
    """Returns the status that Django gives an exception from a view."""
    match error:
        case Http404():
            return 404
        case PermissionDenied():
            return 403
        case BadRequest() | SuspiciousOperation():
            return 400
        case NotAllowedError():
            return error.decision.status
    return 500


def _is_async(view: View) -> bool:
    """Whether a view is a coroutine function or a method of an async class-based view."""
    # `method_decorator` wraps the bound method in a `partial`.
    instance = getattr(getattr(view, "func", view), "__self__", None)
    return iscoroutinefunction(view) or bool(getattr(instance, "view_is_async", False))


def _apply(decision: Decision, check: Plan, request: Any, block: bool) -> bool:
    """Stores the decision in the request. Returns whether the view may run."""
    if isinstance(check, Check) and check.limits:
        require_setup(decision)
    request.tidegate = decision
    request.limited = getattr(request, "limited", False) or not decision.allowed
    return decision.allowed or (not block and decision.outcome != "invalid")


def with_headers(response: HttpResponseBase, decision: Decision) -> HttpResponseBase:
    for name, value in decision.headers.items():
        response.setdefault(name, value)  # The innermost limit has precedence.
    return response

"""A dependency for FastAPI, and a middleware for any ASGI application."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from starlette.exceptions import HTTPException
from starlette.requests import HTTPConnection
from starlette.responses import JSONResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from ._attributes import Key, request_attributes
from ._client import Client, OnFailure, acheck_for_middleware, require_on_failure
from ._decision import PROBLEM_TYPE, Decision
from ._errors import NotAllowedError
from ._injection import dependency_for
from ._passes import enter_pass, recall_pass
from ._proxies import AddressError, TrustedProxies, asgi_peer
from ._settlement import MAX_BUFFERED_BYTES

__all__ = ["RateLimit", "RateLimitMiddleware", "denial_handler"]

_KeyOption = Callable[[HTTPConnection], Key | Awaitable[Key]] | None
_CostOption = int | Callable[[HTTPConnection], int | Awaitable[int]]
_OnFailureOption = OnFailure | Callable[[HTTPConnection], OnFailure | Awaitable[OnFailure]] | None
_Handler = Callable[[HTTPConnection, Decision], Response | Awaitable[Response]]


class _Check(NamedTuple):
    client: Client
    attributes: dict[str, str]
    cost: int
    on_failure: OnFailure | None


async def denial_handler(request: HTTPConnection, error: Exception) -> Response:
    """Renders `NotAllowedError` as a problem details response with rate limit headers."""
    if not isinstance(error, NotAllowedError):
        raise error
    return _problem_response(request, error.decision)


class RateLimit:
    """A dependency that returns the `Decision`, or raises `NotAllowedError`.

    `key` may have parameters with `Depends`, such as the authenticated user.
    """

    def __init__(
        self,
        client: Client,
        *,
        key: Callable[..., Key | Awaitable[Key]] | None = None,
        cost: _CostOption = 1,
        on_failure: _OnFailureOption = None,
        trusted_proxies: Sequence[str] = (),
        ip_header: str | None = None,
    ) -> None:
        if key is not None and not callable(key):
            raise TypeError("key must be a function of the request")
        if on_failure is not None and not callable(on_failure):
            require_on_failure(on_failure)
        self._client = client
        self._key = key
        self._cost = cost
        self._on_failure = on_failure
        self._proxies = TrustedProxies(trusted_proxies, ip_header)
        self._key_dependency = dependency_for(key)

        # FastAPI reads what to pass from the signature, so `resolved` is spelled out for it.
        signature = inspect.signature(self.__call__)
        parameters = [one for one in signature.parameters.values() if one.name != "resolved"]
        if self._key_dependency:
            kind = inspect.Parameter.KEYWORD_ONLY
            parameters.append(inspect.Parameter("key", kind, default=self._key_dependency))
        self.__signature__ = signature.replace(parameters=parameters)

    async def __call__(
        self, request: HTTPConnection, response: Response, **resolved: Key
    ) -> AsyncIterator[Decision]:
        async with self._admit(request, **resolved) as decision:
            if not decision.allowed:
                # A dependency cannot return a response. The application's handler takes precedence.
                handlers, _ = request.scope.get("starlette.exception_handlers", ({}, {}))
                handlers.setdefault(NotAllowedError, denial_handler)
                raise NotAllowedError(decision)
            response.headers.update(decision.headers)
            try:
                yield decision
            except Exception as error:
                decision.finish(_status_of(request, error))
                raise
            decision.finish(response.status_code or 200)

    @asynccontextmanager
    async def _admit(self, request: HTTPConnection, key: Key = None) -> AsyncIterator[Decision]:
        """Decides a request, waits for a shaper, and holds the slot until the block ends."""
        check = await self._plan(request, key)
        if isinstance(check, Decision):
            yield check
            return
        if (earlier := recall_pass(request.scope, check)) is not None:
            yield replace(earlier, _finish=None)  # The outer limiter holds the slot, and finishes.
            return

        decision = await acheck_for_middleware(
            check.client,
            check.attributes,
            check.cost,
            on_failure=check.on_failure,
            traceparent=request.headers.get("traceparent"),
            request_id=request.headers.get("x-request-id"),
        )
        leave = enter_pass(request.scope, check, decision)
        try:
            if decision.delay:
                await asyncio.sleep(decision.delay)
            yield decision
        except Exception:
            decision.finish(500)
            raise
        finally:
            decision.finish(200)  # Unless it has a status already. A cancelled request is billed.
            leave()
            await decision.arelease()

    async def _plan(self, request: HTTPConnection, key: Key) -> _Check | Decision:
        try:
            ip = self._proxies.client_address(
                asgi_peer(request.scope), lambda name: ",".join(request.headers.getlist(name))
            )
        except AddressError as error:
            return error.decision

        attributes = request_attributes(
            _route(request.scope),
            request.scope.get("method", "GET"),  # The scope of a WebSocket has no method.
            ip,
            key if self._key_dependency else await _evaluate(self._key, request),
        )
        cost = await _evaluate(self._cost, request)
        on_failure = await _evaluate(self._on_failure, request)
        return _Check(self._client, attributes, cost, on_failure)


class RateLimitMiddleware:
    """An ASGI middleware that checks each HTTP request and WebSocket handshake."""

    def __init__(
        self,
        app: ASGIApp,
        client: Client,
        *,
        key: _KeyOption = None,
        cost: _CostOption = 1,
        skip: Callable[[HTTPConnection], bool | Awaitable[bool]] | None = None,
        on_failure: _OnFailureOption = None,
        trusted_proxies: Sequence[str] = (),
        ip_header: str | None = None,
        handler: _Handler | None = None,
    ) -> None:
        if skip is not None and not callable(skip):
            raise TypeError("skip must be a function of the request")
        if handler is not None and not callable(handler):
            raise TypeError("handler must be a function of the request and the decision")
        self._app = app
        self._limit = RateLimit(
            client,
            key=key,
            cost=cost,
            on_failure=on_failure,
            trusted_proxies=trusted_proxies,
            ip_header=ip_header,
        )
        if self._limit._key_dependency:
            raise TypeError("middleware runs before dependencies: use this key with RateLimit")
        self._skip = skip
        self._handler = handler or _problem_response

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = HTTPConnection(scope) if scope["type"] in ("http", "websocket") else None
        if request is None or await _evaluate(self._skip, request):
            return await self._app(scope, receive, send)
        async with self._limit._admit(request) as decision:
            request.state.tidegate = decision
            await self._respond(request, decision, receive, send)

    async def _respond(
        self, request: HTTPConnection, decision: Decision, receive: Receive, send: Send
    ) -> None:
        scope = request.scope

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                decision.finish(message["status"])
                message = {**message, "headers": _merge(message.get("headers", ()), decision)}
            if scope["type"] == "websocket" and message["type"].startswith("http."):
                message = {**message, "type": f"websocket.{message['type']}"}
            if decision._slot and _ends_with_large_body(message):
                # A server buffers any message, and waits for a slow customer only at the next one.
                await send({**message, "more_body": True})
                message = {"type": "http.response.body", "body": b""}
            await send(message)

        extensions = scope.get("extensions") or {}
        if decision.allowed:
            await self._app(scope, receive, send_with_headers)
        elif scope["type"] == "websocket" and "websocket.http.response" not in extensions:
            await send({"type": "websocket.close"})
        else:
            denial = await _evaluate(self._handler, request, decision)
            # Only newer versions of Starlette can send a response in a WebSocket scope.
            await denial({**scope, "type": "http"}, receive, send_with_headers)


def _problem_response(request: HTTPConnection, decision: Decision) -> Response:
    return JSONResponse(decision.problem, decision.status, decision.headers, PROBLEM_TYPE)


def _status_of(request: HTTPConnection, error: Exception) -> int:
    """Predicts an exception's status. That of the application's own handler is taken for 200."""
    if isinstance(error, HTTPException):
        return error.status_code
    handlers, _ = request.scope.get("starlette.exception_handlers", ({}, {}))
    return 200 if isinstance(error, tuple(handlers)) else 500


def _ends_with_large_body(message: Message) -> bool:
    is_last = message["type"] == "http.response.body" and not message.get("more_body")
    return is_last and len(message.get("body", b"")) > MAX_BUFFERED_BYTES


def _merge(own: Iterable[tuple[bytes, bytes]], decision: Decision) -> list[tuple[bytes, bytes]]:
    """Adds rate limit headers to a response. Headers from a per-route limit take precedence."""
    headers = list(own)
    present = {name for name, _ in headers}
    for name, value in decision.headers.items():
        if name.encode() not in present:
            headers.append((name.encode(), value.encode("latin-1")))
    return headers


def _route(scope: Scope) -> str:
    """Returns the path that the outermost router sees, without any proxy prefix."""
    # Starlette's routes also match with a trailing newline, which would bypass a policy.
    path: str = scope["path"].removesuffix("\n")
    root = scope.get("app_root_path", scope.get("root_path", ""))
    return (path.removeprefix(root) or "/") if f"{path}/".startswith(f"{root}/") else path


async def _evaluate(option: object, *arguments: object) -> Any:
    if not callable(option):
        return option
    value = option(*arguments)
    return await value if inspect.isawaitable(value) else value

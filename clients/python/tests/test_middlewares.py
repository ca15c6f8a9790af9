"""The middlewares against a real node."""

import asyncio
from unittest.mock import AsyncMock
from uuid import UUID

import pytest
from django.http import HttpResponse
from fastapi import Depends, FastAPI
from servers import PATIENCE, reply
from services import SERVICES, asgi_get, fastapi_service
from starlette.responses import Response

from tidegate import Client, NotAllowedError
from tidegate.fastapi import RateLimit, RateLimitMiddleware


@pytest.mark.parametrize("service", SERVICES)
def test_each_key_has_its_limit(service, url):
    options = {"url": url, "timeout": PATIENCE}
    responses = [SERVICES[service](options, service + key) for key in "aaab"]
    assert [r.status_code for r in responses] == [200, 200, 429, 200]
    assert [r.headers["x-ratelimit-remaining"] for r in responses] == ["1", "0", "0", "1"]
    assert SERVICES[service](options, service, cost=-1).status_code == 500


@pytest.mark.parametrize(
    ("path", "addresses"),
    [
        ("/api", ["2001:db8::1", "2001:db8::2", "2001:db8::3%eth0", "2001:db8:0:1::1"]),
        ("/api", ["203.0.113.1:1", "203.0.113.1:2", "[::ffff:203.0.113.1]:3", "203.0.113.2:1"]),
        ("/api", ["::ffff:7.9.3.1:5000", "::FFFF:7.9.3.1:5001", "7.9.3.1", "::ffff:7.9.3.2:5000"]),
        ("/", ["192.0.2.1", "::ffff:192.0.2.1", "192.0.2.1", "::ffff:192.0.2.2"]),
    ],
)
def test_addresses_of_one_customer_count_together(url, path, addresses):
    app = RateLimitMiddleware(Response(), Client(url, timeout=PATIENCE))
    statuses = [asgi_get(app, path, client=(ip, 1)).status_code for ip in addresses]
    assert statuses == [200, 200, 429, 200]


def test_trailing_newline_cannot_bypass_a_policy(url):
    app = RateLimitMiddleware(Response(), Client(url, timeout=PATIENCE))
    statuses = [asgi_get(app, "/api%0A", client=("198.51.100.9", 1)).status_code for _ in range(3)]
    assert statuses == [200, 200, 429]


def test_websockets_are_limited_but_not_lifespans_or_skipped_requests(url):
    async def skip(request):
        return request.scope["path"] == "/api/free"

    inner, send = AsyncMock(), AsyncMock()
    app = RateLimitMiddleware(inner, Client(url, timeout=PATIENCE), cost=3, skip=skip)
    for kind, path in [("lifespan", ""), ("http", "/api/free"), ("websocket", "/api")]:
        asyncio.run(app({"type": kind, "path": path, "headers": []}, None, send))
    assert inner.await_count == 2
    send.assert_awaited_once_with({"type": "websocket.close"})


def test_denied_websocket_gets_429_if_supported(url):
    send = AsyncMock()
    app = RateLimitMiddleware(None, Client(url, timeout=PATIENCE), key=lambda _: "websocket")
    scope = {
        "type": "websocket",
        "path": "/api",
        "headers": [],
        "extensions": {"websocket.http.response": {}},
    }
    for _ in range(2):
        Client(url, timeout=PATIENCE).check({"route": "/api", "api_key": "websocket"})
    asyncio.run(app(scope, None, send))
    start, body = (call.args[0] for call in send.await_args_list)
    assert (start["type"], start["status"]) == ("websocket.http.response.start", 429)
    assert b"retry-after" in dict(start["headers"])
    assert body["type"] == "websocket.http.response.body"


@pytest.mark.parametrize("service", SERVICES)
@pytest.mark.parametrize("value", [0, 7, UUID(int=7)])
def test_a_key_may_be_an_int_or_a_uuid(service, value, fake):
    node = fake()
    for key in (value, {"user": value}):
        SERVICES[service]({"url": node.url, "timeout": PATIENCE}, key)
    direct, named = (check["attributes"] for check in node.checks)
    assert direct["api_key"] == named["user"] == str(value)


@pytest.mark.parametrize("service", SERVICES)
@pytest.mark.parametrize("key", [True, {"user": True}, object(), {"user": ["a"]}])
def test_a_key_of_another_type_is_an_error(service, key, url):
    with pytest.raises(TypeError, match="a key must be"):
        SERVICES[service]({"url": url}, key, handler=pytest.fail)


def test_the_method_is_sent_in_upper_case(fake):
    node = fake()
    app = RateLimitMiddleware(AsyncMock(), Client(node.url, timeout=PATIENCE))
    asyncio.run(app({"type": "http", "path": "/", "method": "post", "headers": []}, None, None))
    assert node.checks[0]["attributes"]["method"] == "POST"


@pytest.mark.parametrize("service", ["django", "django-async", "decorator", "decorator-async"])
def test_custom_denial_handler_in_django(service, url):
    def handler(request, decision):
        return HttpResponse(decision.outcome, status=decision.status)

    options = {"url": url, "timeout": PATIENCE, "handler": handler}
    *_, denial = (SERVICES[service](options, f"handler-{service}") for _ in range(3))
    assert (denial.status_code, denial.content) == (429, b"denied")
    assert "retry-after" in denial.headers


@pytest.mark.parametrize("service", ["django", "django-async"])
def test_django_handles_denial_raised_by_view(service, fake):
    def view():
        Client(fake(reply(False, limit="tokens")).url, timeout=PATIENCE).reserve({})

    response = SERVICES[service]({"url": fake().url, "timeout": PATIENCE}, "k", handler=view)
    assert (response.status_code, response.json()["violated-policies"]) == (429, ["tokens"])


def test_custom_exception_handler_for_dependency(fake):
    limit = RateLimit(Client(fake(reply(False)).url, timeout=PATIENCE))
    handlers = {NotAllowedError: lambda _, error: Response(error.decision.outcome, 429)}
    app = FastAPI(dependencies=[Depends(limit)], exception_handlers=handlers)
    app.get("/")(lambda: None)
    assert asgi_get(app, "/").text == "denied"


def test_custom_denial_handler_in_asgi(fake):
    async def handler(request, decision):
        return Response(decision.outcome, decision.status)

    client = Client(fake({"failure": "dead"}).url, on_failure="closed")
    denial = asgi_get(RateLimitMiddleware(None, client, handler=handler), "/")
    assert (denial.status_code, denial.text) == (503, "unavailable")
    assert denial.headers["retry-after"] == "1"


@pytest.mark.parametrize("service", SERVICES)
@pytest.mark.parametrize(("mode", "status"), [("open", 200), ("closed", 503)])
def test_on_failure_may_be_a_function_of_the_request(service, mode, status, fake):
    options = {"url": fake({"failure": "dead"}).url}
    own = {"on_failure": lambda request: mode}
    if SERVICES[service].func is fastapi_service:
        response = SERVICES[service](options, "k", **own)
    else:
        response = SERVICES[service](options | own, "k")
    assert response.status_code == status


def test_a_wrong_on_failure_is_an_error_before_any_node_fails(url):
    with pytest.raises(ValueError, match="on_failure"):
        RateLimitMiddleware(None, Client(url), on_failure="close")
    with pytest.raises(ValueError, match="on_failure"):
        asgi_get(RateLimitMiddleware(None, Client(url), on_failure=lambda _: True), "/")

"""The middlewares against a real node."""

import asyncio
from unittest.mock import AsyncMock

import pytest
from servers import PATIENCE
from services import SERVICES, asgi_get
from starlette.responses import Response

from tidegate import Client
from tidegate.fastapi import RateLimitMiddleware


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
        ("/", ["192.0.2.1", "::ffff:192.0.2.1", "192.0.2.1", "::ffff:192.0.2.2"]),
    ],
)
def test_addresses_of_one_customer_count_together(url, path, addresses):
    app = RateLimitMiddleware(Response(), Client(url, timeout=PATIENCE))
    statuses = [asgi_get(app, path, client=(ip, 1)).status_code for ip in addresses]
    assert statuses == [200, 200, 429, 200]


def test_a_final_line_break_escapes_no_policy(url):
    app = RateLimitMiddleware(Response(), Client(url, timeout=PATIENCE))
    statuses = [asgi_get(app, "/api%0A", client=("198.51.100.9", 1)).status_code for _ in range(3)]
    assert statuses == [200, 200, 429]


def test_websockets_are_limited_but_not_lifespans_or_skipped_requests(url):
    async def skip(request):
        return request.scope["path"] == "/api/free"

    inner, send = AsyncMock(), AsyncMock()
    app = RateLimitMiddleware(inner, Client(url, timeout=PATIENCE), cost=3, skip=skip)
    for kind, path in [("lifespan", ""), ("http", "/api/free"), ("websocket", "/api")]:
        asyncio.run(app({"type": kind, "path": path}, None, send))
    assert inner.await_count == 2
    send.assert_awaited_once_with({"type": "websocket.close"})

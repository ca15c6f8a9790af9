"""A concurrency slot is held until the response ends, however it ends."""

import asyncio
import pickle
import socket
import time
from contextlib import suppress
from threading import Event

import pytest
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.http import HttpResponse, StreamingHttpResponse
from django.test import RequestFactory, override_settings
from django.urls import path
from fastapi import Depends, FastAPI, WebSocket
from rest_framework.response import Response as ApiResponse
from servers import PATIENCE, problem, reply, wait_until
from services import SERVICES, asgi_get, throttled_view
from starlette.responses import Response, StreamingResponse

from tidegate import Client, django
from tidegate.fastapi import RateLimit, RateLimitMiddleware

HOLDS_SLOT = reply(reservation="slot")


@pytest.fixture
def node(fake):
    node = fake(HOLDS_SLOT)
    with override_settings(TIDEGATE={"url": node.url, "timeout": PATIENCE}):
        yield node


def releases(node):
    refunds = [request.checks for request in node.requests if request.path == "/v1/refund"]
    return refunds.count([{"reservation": "slot"}])


@pytest.mark.parametrize("service", [*SERVICES, "throttle"])
@pytest.mark.parametrize("fails", [False, True])
def test_released_after_the_handler(service, fails, node):
    def handler():
        assert releases(node) == 0
        if fails:
            raise EOFError

    with suppress(EOFError):
        if service == "throttle":
            throttled_view(lambda _: handler() or HttpResponse())(RequestFactory().get("/"))
        else:
            SERVICES[service]({"url": node.url}, "k", handler=handler)
    assert releases(node) == 1


@pytest.mark.parametrize("wrap", [django.RateLimitMiddleware, django.ratelimit(), throttled_view])
def test_held_until_a_wsgi_stream_is_closed(wrap, node):
    response = wrap(lambda _: StreamingHttpResponse("ab"))(RequestFactory().get("/"))
    next(iter(response))
    assert releases(node) == 0
    response.close()
    assert releases(node) == 1


def test_released_if_a_stream_is_discarded(node):
    django.RateLimitMiddleware(lambda _: StreamingHttpResponse("ab"))(RequestFactory().get("/"))
    wait_until(lambda: releases(node))


@pytest.mark.parametrize("integration", ["middleware", "dependency", "django"])
def test_released_after_a_disconnect_from_an_asgi_stream(integration, node):
    async def endless():
        yield b"a"
        await asyncio.Future()

    if integration == "django":
        app = ASGIHandler()
    else:
        client = Client(node.url)
        app = FastAPI(
            dependencies=[Depends(RateLimit(client))] if integration == "dependency" else []
        )
        app.get("/")(lambda: StreamingResponse(endless()))
        if integration == "middleware":
            app = RateLimitMiddleware(app, client)

    async def main():
        incoming = asyncio.Queue()
        incoming.put_nowait({"type": "http.request"})

        async def send(message):
            if message.get("body"):
                assert releases(node) == 0
                incoming.put_nowait({"type": "http.disconnect"})
                await asyncio.Future()

        scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}
        await app(scope, incoming.get, send)
        await asyncio.to_thread(wait_until, lambda: releases(node))

    view = django.ratelimit()(lambda _: StreamingHttpResponse(endless()))
    with override_settings(ROOT_URLCONF=(path("", view),)):
        asyncio.run(main())


@pytest.mark.parametrize("after_ms", [300, 0], ids=["during the check", "during a shaper's delay"])
def test_released_after_a_cancellation(after_ms, node):
    node.script = {**reply(reservation="slot", delay_ms=PATIENCE * 1000), "after_ms": after_ms}
    app = RateLimitMiddleware(None, Client(node.url, timeout=PATIENCE))

    async def main():
        task = asyncio.create_task(app({"type": "http", "path": "/", "headers": []}, None, None))
        await asyncio.to_thread(wait_until, lambda: node.requests)
        await asyncio.sleep(0.05)
        task.cancel()
        await asyncio.to_thread(wait_until, lambda: releases(node))

    asyncio.run(main())


def check_together(client, count):
    async def main():
        return await asyncio.gather(*(client.acheck({}) for _ in range(count)))

    return asyncio.run(main())


@pytest.mark.parametrize("call", ["check", "lines", "batch", "reserve"])
def test_released_at_the_granting_node_without_taking_a_turn(fake, call):
    nodes = [fake(reply(reservation="slot", results=[HOLDS_SLOT["body"]])) for _ in range(2)]
    client = Client([node.url for node in nodes], timeout=PATIENCE)
    for node in nodes:
        if call == "check":
            client.check({}).release()
        elif call == "lines":
            check_together(client, 2)[0].release()
        elif call == "batch":
            client.batch([{}])[0].release()
        else:
            client.reserve({}).cancel()
        assert (len(node.requests), releases(node)) == (2, 1)


@pytest.mark.parametrize("count", [1, 3])
def test_slots_granted_after_a_timeout_are_released(node, count):
    resume = Event()
    node.before_response = resume.wait
    decisions = check_together(Client(node.url, timeout=0.05), count)
    assert {one.outcome for one in decisions} == {"unavailable"}
    resume.set()
    wait_until(lambda: releases(node) >= count)


@pytest.mark.parametrize("call", ["check", "check/lines", "reserve"])
def test_a_timeout_half_closes_the_connection(call):
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        url = f"http://127.0.0.1:{frozen.getsockname()[1]}"
        client = Client(url, timeout=0.05, on_failure="open")
        if call == "check/lines":
            check_together(client, 2)
        else:
            getattr(client, call)({})

        connection, _ = frozen.accept()
        connection.settimeout(10)
        with connection, connection.makefile() as stream:
            assert stream.read().startswith(f"POST /v1/{call} ")
        client.close()


def test_a_late_reservation_is_cancelled_after_failing_open(node):
    resume = Event()
    node.before_response = resume.wait
    Client(node.url, on_failure="open").reserve({})
    resume.set()
    wait_until(lambda: node.requests[-1].path == "/v1/refund")


def test_a_late_reservation_is_cancelled_after_a_retry(node, fake):
    resume = Event()
    node.before_response = resume.wait
    Client([node.url, fake().url]).reserve({})
    resume.set()
    wait_until(lambda: node.requests[-1].path == "/v1/refund")


def test_a_release_is_retried_in_the_background(node):
    decision = Client(node.url, timeout=PATIENCE).check({})
    node.script = problem(503)
    decision.release()
    attempts = releases(node)
    wait_until(lambda: releases(node) > attempts)


def test_held_while_a_sync_view_outlives_a_disconnect(node):
    started = Event()
    seen = []
    messages = [{"type": "http.request"}]

    def view(_):
        started.set()
        time.sleep(0.3)
        seen.append(releases(node))
        return HttpResponse()

    async def receive():
        if messages:
            return messages.pop()
        await asyncio.to_thread(started.wait, PATIENCE)
        return {"type": "http.disconnect"}

    scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}
    with override_settings(
        ROOT_URLCONF=(path("", view),), MIDDLEWARE=["tidegate.django.RateLimitMiddleware"]
    ):
        asyncio.run(ASGIHandler()(scope, receive, asyncio.Queue().put))
    assert (seen, releases(node)) == ([0], 1)


def short_slot(token):
    return reply(reservation=token, limits=[{"algorithm": "concurrency", "window_ms": 30}])


def renewals(node, token):
    return node.checks.count({"reservation": token, "actual": 0, "final": False})


@pytest.mark.parametrize("service", [*SERVICES, "throttle"])
def test_renewed_with_the_newest_token(service, node):
    node.script = lambda path, _: short_slot("first" if path == "/v1/check" else "slot")

    def handler():
        wait_until(lambda: renewals(node, "slot"))

    if service == "throttle":
        throttled_view(lambda _: handler() or HttpResponse())(RequestFactory().get("/"))
    else:
        SERVICES[service]({"url": node.url}, "k", handler=handler)
    assert node.checks[0]["slot_ttl_ms"] == 45_000
    assert releases(node) == 1


@pytest.mark.parametrize(("status", "attempts"), [(404, 1), (503, 2)])
def test_a_failed_renewal_does_not_end_the_response(status, attempts, node):
    node.script = lambda path, _: problem(status) if path == "/v1/settle" else short_slot("slot")

    def handler():
        wait_until(lambda: renewals(node, "slot") >= attempts)

    assert SERVICES["asgi"]({"url": node.url}, "k", handler=handler).status_code == 200
    assert releases(node) == 1


def test_held_while_an_asgi_application_outlives_its_response(node):
    async def app(scope, receive, send):
        await Response()(scope, receive, send)
        assert releases(node) == 0

    asgi_get(RateLimitMiddleware(app, Client(node.url, timeout=PATIENCE)), "/")
    assert releases(node) == 1


def test_a_large_asgi_body_is_flushed_before_the_release(node):
    sent = []

    async def send(message):
        sent.append((len(message.get("body", b"")), message.get("more_body"), releases(node)))

    app = RateLimitMiddleware(Response("a" * 100_000), Client(node.url, timeout=PATIENCE))
    asyncio.run(app({"type": "http", "path": "/", "headers": []}, None, send))
    assert sent[1:] == [(100_000, True, 0), (0, None, 0)]


@pytest.mark.parametrize("middleware", [False, True])
def test_held_until_a_websocket_closes(middleware, node):
    node.script = short_slot("slot")
    client = Client(node.url, timeout=PATIENCE)
    app = FastAPI(dependencies=[] if middleware else [Depends(RateLimit(client))])

    @app.websocket("/")
    async def echo(websocket: WebSocket):
        await websocket.accept()
        await websocket.receive()

    async def main():
        incoming = asyncio.Queue()
        incoming.put_nowait({"type": "websocket.connect"})
        scope = {"type": "websocket", "path": "/", "headers": [], "query_string": b""}
        limited = RateLimitMiddleware(app, client) if middleware else app
        task = asyncio.create_task(limited(scope, incoming.get, asyncio.Queue().put))
        await asyncio.to_thread(wait_until, lambda: renewals(node, "slot"))
        assert releases(node) == 0
        incoming.put_nowait({"type": "websocket.disconnect", "code": 1000})
        await task

    asyncio.run(main())
    assert releases(node) == 1


@pytest.mark.parametrize("size", [1, 100_000])
@pytest.mark.parametrize("wrap", [django.RateLimitMiddleware, django.ratelimit(), throttled_view])
def test_held_until_a_large_body_is_sent(wrap, size, node):
    def respond(_):
        return ApiResponse("a" * size) if wrap is throttled_view else HttpResponse("a" * size)

    with override_settings(ROOT_URLCONF=(path("", wrap(respond)),)):
        response = WSGIHandler()(RequestFactory().get("/").environ, lambda *_: None)
    assert releases(node) == (size == 1)
    response.close()
    assert releases(node) == 1


def test_a_response_that_holds_a_slot_can_be_cached(node):
    view = django.ratelimit()(lambda _: HttpResponse("a" * 100_000))
    assert pickle.dumps(view(RequestFactory().get("/")))


def test_released_if_a_disconnect_discards_a_response(node):
    started, disconnected = Event(), Event()
    uncollected = HttpResponse("a" * 100_000)
    messages = [{"type": "http.request"}]

    def view(_):
        started.set()
        disconnected.wait(PATIENCE)
        return uncollected

    async def receive():
        if messages:
            return messages.pop()
        await asyncio.to_thread(started.wait, PATIENCE)
        asyncio.get_running_loop().call_later(0.05, disconnected.set)
        return {"type": "http.disconnect"}

    scope = {"type": "http", "method": "GET", "path": "/", "headers": [], "query_string": b""}
    with override_settings(ROOT_URLCONF=(path("", django.ratelimit()(view)),)):
        asyncio.run(ASGIHandler()(scope, receive, asyncio.Queue().put))
    assert releases(node) == 1

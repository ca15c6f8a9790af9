"""Free statuses, through every middleware."""

from contextlib import closing, suppress
from functools import partial

import django.test
import pytest
from rest_framework.test import APIRequestFactory
from servers import PATIENCE, Link, wait_until
from services import SERVICES, throttled_view

from tidegate import Client

RECEIPT = "5xx.429.404abc"


def respond(path, _):
    body = {"allowed": True, "limits": [], "receipt": RECEIPT, "accepted": 9}
    return {"status": 200, "headers": {}, "body": body}


def fail(*_):
    raise ZeroDivisionError


def throttled(options, _key, handler):
    def get(_):
        handler()
        return django.http.HttpResponse()

    with django.test.override_settings(TIDEGATE=options):
        return throttled_view(get)(APIRequestFactory().get("/"))


@pytest.fixture(params=[*SERVICES, "throttle"])
def serve(request):
    service = SERVICES.get(request.param, throttled)

    def serve_one(client, handler):
        with suppress(ZeroDivisionError):
            service({"client": client}, "k", handler=handler)

    return serve_one


def test_only_a_failure_is_refunded(fake, serve):
    node = fake(respond)
    serve = partial(serve, Client(node.url, timeout=PATIENCE))
    serve(list)
    serve(fail)

    wait_until(lambda: len(node.requests) == 3)
    assert node.requests[2].checks == [{"receipt": RECEIPT, "status": 500}]


def test_a_request_that_failed_open_is_delivered_with_its_status(fake, serve):
    node = fake(respond)
    with closing(Link(node.url)) as link:
        link.set("down")
        client = Client(link.url, timeout=PATIENCE)
        for handler in (list, fail, fail):
            serve(client, handler)
        link.set("up")
        client.close()

    paths = sorted(one.path for one in node.requests if "deliver" in one.path)
    assert paths == ["/v1/deliver?count=1", "/v1/deliver?count=2&status=500"]


def test_finish_refunds_only_listed_statuses_and_only_once(fake):
    node = fake(respond)
    client = Client(node.url, timeout=PATIENCE)
    client.check({}).finish(404)
    decision = client.check({})
    decision.finish(429)
    decision.finish(500)

    wait_until(lambda: len(node.requests) == 3)
    assert node.requests[2].checks == [{"receipt": RECEIPT, "status": 429}]

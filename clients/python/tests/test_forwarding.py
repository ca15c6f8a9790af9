"""What middlewares pass on between the caller and the node."""

import asyncio
from functools import partialmethod

import django.test
import httpx
import pytest
from opentelemetry import trace
from servers import PATIENCE, reply
from services import SERVICES

from tidegate import Client

TRACE = f"00-{'a' * 32}-{'b' * 16}-01"


@pytest.mark.parametrize("service", SERVICES)
def test_traceparent_and_request_id_reach_the_node(fake, service, monkeypatch):
    forged = {"tidegate-check-id": "0" * 16, "tidegate-retry": "0"}
    headers = {"traceparent": TRACE, "x-request-id": "r-1", **forged}
    for client in (httpx.AsyncClient, django.test.Client, django.test.AsyncClient):
        monkeypatch.setattr(client, "get", partialmethod(client.get, headers=headers))
    node = fake()
    SERVICES[service]({"url": node.url, "timeout": PATIENCE}, "k")
    sent = node.requests[0].headers
    assert (sent["traceparent"], sent["x-request-id"]) == (TRACE, "r-1")
    assert not forged.items() & set(sent.items())


def test_the_active_span_takes_precedence(fake):
    node = fake()
    client = Client(node.url, timeout=PATIENCE)
    span = trace.SpanContext(1, 2, is_remote=False, trace_flags=trace.TraceFlags(1))
    with trace.use_span(trace.NonRecordingSpan(span)):
        client.check({}, traceparent=TRACE)
        asyncio.run(client.acheck({}))
    assert [one.headers["traceparent"] for one in node.requests] == [f"00-{1:032}-{2:016}-01"] * 2


def test_request_ids_neither_prevent_sharing_nor_inject_headers(fake):
    node = fake()
    client = Client(node.url, timeout=PATIENCE)

    async def both():
        await asyncio.gather(*(client.acheck({}, request_id=value) for value in "ab"))

    asyncio.run(both())
    client.check({}, request_id="a\r\ntidegate-retry: 0")
    assert [len(one.checks) for one in node.requests] == [2, 1]
    assert "tidegate-retry" not in node.requests[1].headers


def test_a_sampled_check_is_sent_alone_and_a_malformed_traceparent_is_dropped(fake):
    node = fake()
    client = Client(node.url, timeout=PATIENCE)

    async def both():
        values = (TRACE, f"{TRACE}\r\nx: y")
        await asyncio.gather(*(client.acheck({}, traceparent=value) for value in values))

    asyncio.run(both())
    assert {request.headers["traceparent"] for request in node.requests} == {TRACE, None}


@pytest.mark.parametrize("service", SERVICES)
def test_a_degraded_denial_for_an_exhausted_quota_is_a_429(fake, service):
    node = fake(reply(False, reason="limit", degraded=True))
    assert SERVICES[service]({"url": node.url, "timeout": PATIENCE}, "k").status_code == 429

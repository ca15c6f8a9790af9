"""What middlewares pass on between the caller and the node."""

import asyncio
from functools import partialmethod

import django.test
import httpx
import pytest
from servers import PATIENCE, reply
from services import SERVICES

from tidegate import Client

TRACE = f"00-{'a' * 32}-{'b' * 16}-01"


@pytest.mark.parametrize("service", SERVICES)
def test_traceparent_reaches_the_node(fake, service, monkeypatch):
    for client in (httpx.AsyncClient, django.test.Client, django.test.AsyncClient):
        monkeypatch.setattr(
            client, "get", partialmethod(client.get, headers={"traceparent": TRACE})
        )
    node = fake()
    SERVICES[service]({"url": node.url, "timeout": PATIENCE}, "k")
    assert node.requests[0].headers["traceparent"] == TRACE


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

"""Green threads, other event loops, forks and fake clocks."""

import asyncio
import multiprocessing
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import trustme
import uvloop
from asgiref.sync import async_to_sync
from freezegun import freeze_time
from servers import ADMIT, HANGS, PATIENCE, real_node, reply, wait_until
from starlette.responses import Response
from starlette.testclient import TestClient

from tidegate import Client
from tidegate.fastapi import RateLimitMiddleware

POLICY = """
[[policy]]
name = "users"
key = ["user"]
limit = [{ name = "total", quota = 10, window = "400d" }]
"""


@pytest.mark.parametrize("runtime", ["eventlet", "gevent"])
def test_green_threads(runtime, tmp_path):
    ca = trustme.CA()
    cert = ca.issue_cert("localhost")
    ca.cert_pem.write_to_path(tmp_path / "ca")
    cert.cert_chain_pems[0].write_to_path(tmp_path / "cert")
    cert.private_key_pem.write_to_path(tmp_path / "key")
    with (
        socket.create_server(("127.0.0.1", 0)) as frozen,
        real_node(tmp_path, POLICY, listen='cert = "cert"\nkey = "key"') as (address, _),
    ):
        ports = (frozen.getsockname()[1], address.rpartition(":")[2])
        urls = [f"https://localhost:{port}" for port in ports]
        script = Path(__file__).with_name("green_service.py")
        command = [sys.executable, script, runtime, *urls, tmp_path / "ca"]
        subprocess.run(command, check=True, timeout=PATIENCE)


def test_one_client_serves_many_kinds_of_event_loop(fake):
    node = fake({**reply(False), "after_ms": 5})
    client = Client(node.url, timeout=PATIENCE, max_connections=1)
    http = TestClient(RateLimitMiddleware(Response(), client))

    async def burst():
        return {one.status for one in await asyncio.gather(*(client.acheck({}) for _ in range(3)))}

    for _ in range(2):
        assert uvloop.run(burst()) == {429}
        assert async_to_sync(burst)() == {429}
        assert http.get("/").status_code == 429
    assert len(node.connections) == 1


def test_freezegun_neither_stops_nor_expires_timeouts(fake):
    node = fake(HANGS)
    client = Client(node.url, timeout=0.5)
    with freeze_time("2020-01-01") as clock:
        assert client.check({}).outcome == "unavailable"
        node.script = {**ADMIT, "after_ms": 20}
        wait_until(lambda: client.check({}).outcome == "admitted")

        node.before_response = lambda: clock.tick(3600)
        assert client.check({}).outcome == "admitted"
        assert asyncio.run(client.acheck({})).outcome == "admitted"


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_renews_its_own_reservations(fake):
    node = fake(reply(reservation="token"))
    client = Client(node.url, timeout=PATIENCE)
    fork = multiprocessing.get_context("fork")
    renewed = fork.Event()

    def work():
        with client.reserve({}, ttl=0.3):
            renewed.wait(PATIENCE)

    with client.reserve({}):
        child = fork.Process(target=work, daemon=True)
        child.start()
        wait_until(lambda: any(check.get("final") is False for check in node.checks))
        renewed.set()
        child.join(PATIENCE)
    assert child.exitcode == 0

"""Connections, timeouts and node health."""

import asyncio
import errno
import multiprocessing
import signal
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import trustme
from servers import ADMIT, HANGS, PATIENCE, encode, problem, real_node, tcp_server, wait_until

from tidegate import Client, InvalidCheckError, UnavailableError, _connector, _pool


@pytest.fixture(params=["sync", "async"])
def outcome(request):
    if request.param == "sync":
        return lambda client: client.check({}).outcome
    return lambda client: asyncio.run(client.acheck({})).outcome


def burst(client, count, block=lambda: None, **fields):
    """Returns the outcomes of simultaneous checks. It calls `block` once all have begun."""

    async def main():
        checks = asyncio.gather(*(client.acheck({}, **fields) for _ in range(count)))
        for _ in range(3):  # The checks are collected, divided and begun.
            await asyncio.sleep(0)
        block()
        return {decision.outcome for decision in await checks}

    return asyncio.run(main())


def test_one_timeout_bypasses_a_node_and_moves_its_queue(fake):
    frozen = fake(HANGS)
    healthy = fake()
    client = Client([frozen.url, healthy.url], max_connections=1)
    assert burst(client, 20) == {"admitted"}
    assert (len(frozen.checks), len(healthy.checks)) == (1, 20)

    wait_until(lambda: frozen.probes >= 2)
    assert burst(client, 20) == {"admitted"}
    assert len(frozen.checks) == 1


def test_enforcement_resumes_without_traffic_after_a_freeze(tmp_path, outcome, caplog):
    with real_node(tmp_path) as (address, process):
        client = Client(f"http://{address}")
        process.send_signal(signal.SIGSTOP)
        wait_until(lambda: outcome(client) == "unavailable")
        assert "marked down" in client.check({}).error
        assert caplog.text.count("failing open") == 1

        process.send_signal(signal.SIGCONT)
        time.sleep(1)
        assert outcome(client) == "admitted"


@pytest.mark.parametrize("failure", [{"failure": "closes"}, problem(500)])
def test_provoked_failures_do_not_take_a_node_out(fake, outcome, failure):
    node = fake(failure)
    client = Client(node.url, timeout=PATIENCE)
    assert {outcome(client) for _ in range(10)} == {"unavailable"}
    node.script = ADMIT
    assert outcome(client) == "admitted"


def test_a_node_that_fails_its_probes_is_avoided(fake, outcome):
    with tcp_server(lambda sock: (sock.recv(4096), sock.sendall(encode(502, {}, "")))) as url:
        # With two failing nodes, a single retry is not enough to reach the healthy one.
        client = Client([url, url, fake().url], timeout=PATIENCE)
        wait_until(lambda: {outcome(client) for _ in range(4)} == {"admitted"})


@pytest.mark.parametrize("status", [400, 401, 403, 409, 422])
def test_invalid_request_never_fails_open(fake, outcome, status, caplog):
    node = fake(problem(status))
    client = Client(node.url, timeout=PATIENCE, token="secret\n")
    assert {outcome(client) for _ in range(8)} == {"invalid"}
    with pytest.raises(InvalidCheckError):
        client.usage({})
    assert {request.headers["authorization"] for request in node.requests} == {"Bearer secret"}
    assert "secret" not in caplog.text


def test_wrong_check_token_never_fails_open(tmp_path, outcome):
    token = "check-token-for-the-python-client-tests\n"
    (tmp_path / "check-token").write_text(token)
    with real_node(tmp_path, listen='check_token_file = "check-token"') as (address, _):
        url = f"http://{address}"
        assert outcome(Client(url, timeout=PATIENCE, check_token=token)) == "admitted"

        client = Client(url, timeout=PATIENCE, check_token="wrong")
        assert outcome(client) == "invalid"
        with pytest.raises(InvalidCheckError, match="Tidegate-Check-Token"):
            client.batch([{"attributes": {}}])


def test_proxy_rejection_is_not_an_invalid_request(fake, outcome):
    node = fake({**problem(401), "headers": {"content-type": "application/json"}})
    assert outcome(Client(node.url, timeout=PATIENCE)) == "unavailable"


def test_idempotency_key_cannot_inject_headers(fake):
    client = Client(fake().url, timeout=PATIENCE)
    assert client.check({}, idempotency_key="k\r\norigin: x").outcome == "invalid"


def test_other_calls_are_not_repeated(fake):
    node = fake({"failure": "closes"})
    client = Client([node.url, node.url], timeout=PATIENCE)
    for _ in range(12):
        with pytest.raises(UnavailableError):
            client.report({})
    node.script = ADMIT
    assert client.check({}).outcome == "admitted"
    assert len(node.requests) == 13


def test_a_full_batch_fits(url):
    checks = [{"attributes": {"route": "/api", "api_key": f"batch-{n}"}} for n in range(1000)]
    assert all(Client(url, timeout=PATIENCE).batch(checks))


def test_a_dead_node_does_not_use_up_the_retry(fake, outcome):
    nodes = [fake({"failure": "closes"}), fake({"failure": "dead"}), fake()]
    client = Client([node.url for node in nodes], timeout=PATIENCE)
    assert [outcome(client) for _ in nodes] == ["admitted"] * 3
    assert [len(node.checks) for node in nodes] == [1, 0, 3]


def test_a_check_is_retried_only_once(fake, outcome):
    node = fake({"failure": "closes"})
    assert outcome(Client([node.url] * 3, timeout=PATIENCE)) == "unavailable"
    assert len(node.checks) == 2


def test_timeout_covers_a_trickling_response(outcome):
    def trickle(sock):
        sock.recv(4096)
        for byte in encode(**ADMIT):
            sock.send(bytes([byte]))
            time.sleep(0.1)

    with tcp_server(trickle) as url:
        assert outcome(Client(url, timeout=0.2)) == "unavailable"


def test_a_stalled_handshake_moves_on_to_the_next_node(fake, outcome):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        urls = [f"https://127.0.0.1:{silent.getsockname()[1]}", fake().url]
        assert outcome(Client(urls, timeout=PATIENCE, connect_timeout=0.1)) == "admitted"


def test_a_stalled_lookup_moves_on_to_the_next_node(fake, outcome, monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: time.sleep(PATIENCE))
    assert outcome(Client(["http://node.invalid", fake().url], connect_timeout=0.1)) == "admitted"


def test_a_blocked_event_loop_never_fails_open(fake):
    client = Client(fake().url.replace("127.0.0.1", "localhost"), max_connections=1)
    assert burst(client, 10, lambda: time.sleep(2.1)) == {"admitted"}


def test_queueing_has_no_timeout(fake):
    client = Client(fake({**ADMIT, "after_ms": 50}).url, max_connections=1)
    assert burst(client, 45) == {"admitted"}


def test_a_blocking_check_inside_a_busy_loop_does_not_deadlock(fake):
    client = Client(fake({**ADMIT, "after_ms": 20}).url, max_connections=1)
    assert burst(client, 3, lambda: client.check({})) == {"admitted"}


def test_queue_overflow_never_fails_open(fake, monkeypatch):
    monkeypatch.setattr(_pool, "MAX_QUEUED_CHECKS", 2)
    client = Client(fake({**ADMIT, "after_ms": 100}).url, max_connections=1)

    async def main():
        return await asyncio.gather(*(client.acheck({}) for _ in range(5)))

    results = [(one.status, one.retry_after) for one in asyncio.run(main())]
    assert results == [(200, None)] * 3 + [(503, 1)] * 2


def test_running_out_of_descriptors_never_fails_open(url, monkeypatch):
    def exhausted(*_):
        raise OSError(errno.EMFILE, "Too many open files")

    client = Client(url)
    with monkeypatch.context() as patch:
        patch.setattr(socket, "socket", exhausted)
        assert {client.check({}).status for _ in range(10)} == {503}
    assert client.check({}).outcome == "admitted"


def test_cancelled_checks_free_their_connections(url):
    client = Client(url, timeout=PATIENCE, max_connections=1)

    async def main():
        for turns in range(30):
            tasks = [asyncio.create_task(client.acheck({}, 7)) for _ in range(3)]
            for _ in range(turns):
                await asyncio.sleep(0)
            for task in tasks:
                task.cancel()
            assert (await client.acheck({})).body["cost"] == 1

    asyncio.run(main())


def test_threads_and_event_loops_share_connections(fake, outcome):
    node = fake()
    client = Client(node.url, timeout=PATIENCE, max_connections=2)
    with ThreadPoolExecutor(2) as threads:
        assert set(threads.map(outcome, [client] * 100)) == {"admitted"}
    assert len(node.connections) <= 2
    client.close()
    wait_until(lambda: all(sock.fileno() == -1 for sock in node.connections))


def test_threads_share_a_bounded_number_of_connections(fake):
    node = fake()
    client = Client(node.url, timeout=PATIENCE, max_connections=2)
    with ThreadPoolExecutor(8) as threads:
        assert {one.outcome for one in threads.map(client.check, [{}] * 100)} == {"admitted"}
    assert len(node.connections) <= 2


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_opens_its_own_connection(fake):
    node = fake()
    client = Client(node.url, timeout=PATIENCE)
    client.check({})
    child = multiprocessing.get_context("fork").Process(target=client.check, args=[{}], daemon=True)
    child.start()
    child.join(PATIENCE)
    assert client.check({}).outcome == "admitted"
    assert (len(node.checks), len(node.connections)) == (3, 2)


def test_a_restarted_node_loses_no_check(tmp_path_factory, outcome):
    folder = tmp_path_factory.mktemp("unix")  # The path of a socket must be short.
    url = f"unix:{folder}/sock"
    client = Client(url, timeout=PATIENCE)
    for _ in range(2):
        with real_node(folder, http=url):
            assert outcome(client) == "admitted"


def test_tls_verifies_both_sides(tmp_path, outcome):
    ca = trustme.CA()
    cert = ca.issue_cert("127.0.0.1")
    pems = {
        "ca_file": ca.cert_pem,
        "cert_file": cert.cert_chain_pems[0],
        "key_file": cert.private_key_pem,
    }
    files = {name: str(tmp_path / name) for name in pems}
    for name, pem in pems.items():
        pem.write_to_path(files[name])
    listen = 'cert = "cert_file"\nkey = "key_file"\nclient_ca = "ca_file"'
    with real_node(tmp_path, listen=listen) as (address, _):
        url = f"https://{address}"
        client = Client(url, timeout=PATIENCE, **files)
        assert [outcome(client), outcome(client)] == ["admitted"] * 2
        for lacking in ({"ca_file": None}, {"cert_file": None, "key_file": None}):
            assert outcome(Client(url, timeout=PATIENCE, **files | lacking)) == "unavailable"
    with pytest.raises(ValueError, match="https"):
        Client(f"http://{address}", **files)


@pytest.mark.parametrize(
    "option",
    [
        {"url": "node:8080"},
        {"url": []},
        {"on_failure": "close"},
        {"timeout": 0},
        {"connect_timeout": 0},
        {"key_file": "k"},
        {"token": "a\r\nb"},
    ],
)
def test_an_error_names_the_wrong_option(option):
    with pytest.raises(ValueError, match=next(iter(option))):
        Client(**option)


def test_a_slow_usage_call_does_not_take_a_node_out(fake):
    node = fake(lambda path, _: ADMIT if path == "/v1/check" else HANGS)
    client = Client(node.url, timeout=0.5)
    client.check({})
    with pytest.raises(UnavailableError):
        client.usage({})
    assert client.check({}).outcome == "admitted"
    wait_until(lambda: node.probes)
    assert node.connections[0].fileno() != -1


def test_slow_dns_falls_back_to_the_last_addresses(fake, monkeypatch):
    node = fake({**ADMIT, "headers": {"connection": "close"}})
    client = Client(node.url.replace("127.0.0.1", "localhost"))
    client.check({})
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: time.sleep(PATIENCE))
    assert client.check({}).outcome == "admitted"


def test_a_connect_timeout_spares_working_connections(fake, monkeypatch):
    def time_out(*_):
        raise TimeoutError

    node = fake()
    client = Client(node.url, on_failure="open")
    client.check({})
    monkeypatch.setattr(_connector, "_connect", time_out)
    client.reserve({})  # It uses another pool, so it must connect.
    wait_until(lambda: node.probes)
    time.sleep(0.2)
    assert client.check({}).outcome == "admitted"


def test_a_frozen_address_does_not_hide_the_others_behind_its_name(fake, monkeypatch):
    nodes = {int(node.url.rpartition(":")[2]): node for node in (fake(), fake())}
    nodes[min(nodes)].script = HANGS
    records = [(socket.AF_INET, 0, 0, "", ("127.0.0.1", port)) for port in sorted(nodes)]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: records)
    client = Client("http://nodes.invalid", timeout=0.3)
    assert {client.check({}).outcome for _ in range(6)} == {"admitted"}
    assert len(nodes[min(nodes)].checks) == 1

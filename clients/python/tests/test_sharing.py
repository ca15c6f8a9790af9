"""Concurrent checks share requests."""

import asyncio
from threading import Event

import pytest
from servers import ADMIT, PATIENCE, encode, problem, reply, tcp_server, wait_until

from tidegate import Client


def together(url, checks, timeout=PATIENCE):
    client = Client(url, timeout=timeout)

    async def main():
        return await asyncio.gather(*(client.acheck(**{"attributes": {}} | c) for c in checks))

    return asyncio.run(main())


def echo(path, check):
    return reply(cost=check["cost"])


def sizes(node):
    return sorted((request.path, len(request.checks)) for request in node.requests)


def test_a_request_has_32_checks_at_most_and_no_idempotency_key(fake):
    node = fake(echo)
    checks = [{"cost": n} for n in range(40)] + [{"cost": 40, "idempotency_key": "k"}]
    assert [one.body["cost"] for one in together(node.url, checks)] == list(range(41))
    assert sizes(node) == [("/v1/check", 1), ("/v1/check/lines", 8), ("/v1/check/lines", 32)]


def test_a_request_has_16_kib_at_most(fake):
    node = fake()
    checks = [{"attributes": {"k": "ü" * n}} for n in (3000, 3000, 3000, 9000)]
    assert [one.status for one in together(node.url, checks)] == [200, 200, 200, 400]
    assert sizes(node) == [("/v1/check", 1), ("/v1/check/lines", 2)]


def test_at_most_64_checks_are_in_flight(fake):
    node, go_on = fake(), Event()
    node.before_response = go_on.wait
    client = Client(node.url, timeout=PATIENCE)

    async def main():
        checks = asyncio.gather(*(client.acheck({}) for _ in range(200)))
        await asyncio.to_thread(wait_until, lambda: len(node.checks) > 32)
        await asyncio.sleep(0.2)
        in_flight = len(node.checks)
        go_on.set()
        return in_flight, {one.outcome for one in await checks}

    in_flight, outcomes = asyncio.run(main())
    assert in_flight <= 64 and outcomes == {"admitted"}


def test_each_line_has_its_own_outcome_and_a_425_is_sent_again(fake):
    def script(path, check):
        return ADMIT if path == "/v1/check" or check["cost"] == 200 else problem(check["cost"])

    node = fake(script)
    decisions = together(node.url, [{"cost": status} for status in (200, 425, 401, 503)])
    assert [one.outcome for one in decisions] == ["admitted", "admitted", "invalid", "unavailable"]
    assert sizes(node) == [("/v1/check", 1), ("/v1/check/lines", 4)]


@pytest.mark.parametrize(
    ("response", "statuses"),
    [(ADMIT, [200, 503]), (problem(404), [200, 503]), (problem(401), [500, 500])],
)
def test_the_checks_of_a_failed_request_each_fail_their_own_way(response, statuses):
    with tcp_server(lambda sock: (sock.recv(4096), sock.sendall(encode(**response)))) as url:
        decisions = together(url, [{"on_failure": "open"}, {"on_failure": "closed"}])
    assert [one.status for one in decisions] == statuses
    assert all(one.error for one in decisions)


def test_cancellation_does_not_affect_other_callers(fake):
    node, go_on = fake(echo), Event()
    node.before_response = go_on.wait
    client = Client(node.url, timeout=PATIENCE)

    async def main():
        first, second = (asyncio.create_task(client.acheck({}, cost)) for cost in (1, 2))
        await asyncio.to_thread(wait_until, lambda: node.requests)
        first.cancel()
        go_on.set()
        return await second

    assert asyncio.run(main()).body["cost"] == 2

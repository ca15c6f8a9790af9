"""Backoff in `acquire`, tested with a fake clock that advances only on sleep."""

from types import SimpleNamespace

import pytest
from servers import PATIENCE, reply

from tidegate import Client, NotAllowedError, _backoff, _client


@pytest.fixture
def pauses(monkeypatch):
    pauses = []
    monkeypatch.setattr(_backoff, "monotonic", lambda: sum(pauses))
    monkeypatch.setattr(_client, "time", SimpleNamespace(sleep=pauses.append))
    return pauses


def give_up(node, timeout):
    with pytest.raises(NotAllowedError) as error:
        Client(node.url, timeout=PATIENCE, on_failure="closed").acquire({}, timeout=timeout)
    return error.value.decision.outcome


def test_backs_off_between_retries(fake, pauses):
    assert give_up(fake(reply(False, retry_after_ms=0)), 6) == "denied"
    assert 5 <= sum(pauses) <= 6
    for count, pause in enumerate(pauses):
        least = min(0.01 * 2**count, 1)
        assert least <= pause <= 1.25 * least


def test_waits_for_retry_after_and_shaper_delay(fake, pauses):
    replies = iter([reply(False, retry_after_ms=8000), reply(delay_ms=300)])
    assert Client(fake(lambda *_: next(replies)).url, timeout=PATIENCE).acquire({}, timeout=9)
    assert 8 <= pauses[0] <= 8.25 and pauses[1:] == [0.3]


@pytest.mark.parametrize("denial", [{"retry_after_ms": 9001}, {"reason": "blocked"}])
def test_it_gives_up_at_once_if_waiting_does_not_help(fake, pauses, denial):
    assert (give_up(fake(reply(False, **denial)), 9), pauses) == ("denied", [])


def test_a_client_that_fails_closed_tries_until_the_deadline(fake, pauses):
    assert give_up(fake({"failure": "dead"}), 3) == "unavailable"
    assert sum(pauses) == pytest.approx(3)


def test_it_gives_up_once_a_node_may_have_billed_the_check(fake, pauses):
    assert (give_up(fake({"failure": "closes"}), 3), pauses) == ("unavailable", [])

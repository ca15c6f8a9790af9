"""The pauses of `acquire`, on a clock that only they advance."""

from types import SimpleNamespace

import pytest
from servers import PATIENCE, answer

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


def test_it_is_no_tight_loop(fake, pauses):
    assert give_up(fake(answer(False, retry_after_ms=0)), 6) == "denied"
    assert 5 <= sum(pauses) <= 6
    for count, pause in enumerate(pauses):
        least = min(0.01 * 2**count, 1)
        assert least <= pause <= 1.25 * least


def test_it_waits_as_long_as_the_node_says_and_then_for_a_shaper(fake, pauses):
    answers = iter([answer(False, retry_after_ms=8000), answer(delay_ms=300)])
    assert Client(fake(lambda *_: next(answers)).url, timeout=PATIENCE).acquire({}, timeout=9)
    assert 8 <= pauses[0] <= 8.25 and pauses[1:] == [0.3]


@pytest.mark.parametrize("denial", [{"retry_after_ms": 9001}, {"reason": "blocked"}])
def test_it_gives_up_at_once_if_waiting_does_not_help(fake, pauses, denial):
    assert (give_up(fake(answer(False, **denial)), 9), pauses) == ("denied", [])


def test_a_client_that_fails_closed_tries_until_the_deadline(fake, pauses):
    assert give_up(fake({"failure": "dead"}), 3) == "unavailable"
    assert sum(pauses) == pytest.approx(3)

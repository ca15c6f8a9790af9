"""The calls that all clients share, against a real node."""

import asyncio
import inspect
import json
import secrets
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest
from servers import PATIENCE, Link, real_node, wait_until

from tidegate import Client, InvalidCheckError, NotAllowedError, Reservation, UnavailableError

CLIENTS = Path(__file__).parents[2]
CASES = json.loads((CLIENTS / "cases.json").read_bytes())
TOKEN = secrets.token_hex(32)


@pytest.fixture(scope="module", params=["", "a"], ids=["sync", "async"])
def prefix(request):
    return request.param


def start_node(folder):
    (folder / "token").write_text(TOKEN)
    policies = (CLIENTS / "cases.toml").read_text()
    with real_node(folder, policies, listen='token_file = "token"') as (address, _):
        yield f"http://{address}"


@pytest.fixture(scope="module")
def node(prefix, tmp_path_factory):
    """Each prefix and each list of cases has a node of its own, since they share callers."""
    yield from start_node(tmp_path_factory.mktemp("calls"))


@pytest.fixture(scope="module")
def linked_node(prefix, tmp_path_factory):
    yield from start_node(tmp_path_factory.mktemp("outages"))


async def result_of(value):
    return await value if inspect.isawaitable(value) else value


@asynccontextmanager
async def scope(reservation):
    if isinstance(reservation, Reservation):
        with reservation:
            yield
    else:
        async with reservation:
            yield


async def reserve(call, use=(), pause_ms=0, ttl_ms=300_000, end=None, **request):
    reservation = await result_of(call(ttl=ttl_ms / 1000, **request))
    found = {"outcome": reservation.decision.outcome, "allowed": reservation.decision.allowed}
    with suppress(ZeroDivisionError):
        async with scope(reservation):
            for amounts in use:
                await asyncio.sleep(pause_ms / 1000)
                found["room"] = await result_of(reservation.use(**amounts))
            if end == "error":
                raise ZeroDivisionError
            if end == "cancel":
                await result_of(reservation.cancel())
    return found


async def concurrent(client, prefix, checks):
    if prefix:
        decisions = await asyncio.gather(*(client.acheck(**check) for check in checks))
    else:
        with ThreadPoolExecutor(len(checks)) as threads:
            decisions = list(threads.map(lambda check: client.check(**check), checks))
    return {
        "outcomes": [one.outcome for one in decisions],
        "x-ratelimit-remaining": [one.headers.get("x-ratelimit-remaining") for one in decisions],
    }


async def perform(client, prefix, call, release=0, **request):
    if call == "concurrent":
        return await concurrent(client, prefix, **request)
    method = getattr(client, prefix + call)
    if call == "reserve":
        return await reserve(method, **request)
    if call == "acquire":
        request["timeout"] = request.pop("timeout_ms") / 1000
    result = await result_of(method(**request))
    for _ in range(release):
        await result_of(getattr(result, prefix + "release")())
    if call == "batch":
        return {"allowed": [decision.allowed for decision in result]}
    if call == "usage":
        return {"used": {limit["name"]: limit["used"] for limit in result}}
    if call in ("reset", "close"):
        return {}
    remaining = {limit["name"]: limit["remaining"] for limit in result.body.get("limits", ())}
    return {"outcome": result.outcome, "allowed": result.allowed, "remaining": remaining}


def result_of_step(client, prefix, step):
    try:
        return asyncio.run(perform(client, prefix, **step))
    except NotAllowedError as error:
        return {"outcome": error.decision.outcome, "allowed": error.decision.allowed}
    except InvalidCheckError:
        return {"outcome": "invalid"}
    except UnavailableError:
        return {"outcome": "unavailable"}


def run_step(client, prefix, expect=None, **step):
    found = result_of_step(client, prefix, step)
    assert ({key: found[key] for key in expect} if expect else found) == (expect or {}), step


@pytest.mark.parametrize("case", CASES["calls"], ids=lambda case: case["name"])
def test_calls(case, prefix, node, fake):
    url = fake({"failure": case["node"]}).url if "node" in case else node
    client = Client(url, timeout=PATIENCE, token=TOKEN, on_failure=case.get("on_failure"))
    for step in case["steps"]:
        run_step(client, prefix, **step)


def wait_until_billed(node, attributes, expect, **_):
    with closing(Client(node, timeout=PATIENCE, token=TOKEN)) as observer:

        def used():
            return {limit["name"]: limit["used"] for limit in observer.usage(attributes)}

        wait_until(lambda: expect["used"].items() <= used().items())


@pytest.mark.parametrize("case", CASES["outages"], ids=lambda case: case["name"])
def test_outages(case, prefix, linked_node):
    with closing(Link(linked_node)) as first, closing(Link(linked_node)) as second:
        client = Client([first.url, second.url], token=TOKEN)
        for step in map(dict, case["steps"]):
            if "links" in step:
                for link, state in zip((first, second), step["links"], strict=True):
                    link.set(state)
            elif step["call"] == "billed":
                wait_until_billed(linked_node, **step)
            else:
                time.sleep(step.pop("pause_ms", 0) / 1000)
                for _ in range(step.pop("times", 1)):
                    run_step(client, prefix, **step)


def test_reset_of_unknown_limit_is_invalid(node):
    with pytest.raises(InvalidCheckError):
        Client(node, timeout=PATIENCE, token=TOKEN).reset({"route": "/chat", "user": "z"}, "none")

"""The calls that all clients share, against a real node."""

import asyncio
import inspect
import json
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from servers import PATIENCE, real_node

from tidegate import Client, InvalidCheckError, NotAllowedError, Reservation, UnavailableError

CLIENTS = Path(__file__).parents[2]
CASES = json.loads((CLIENTS / "cases.json").read_bytes())["calls"]
TOKEN = secrets.token_hex(32)


@pytest.fixture(scope="module", params=["", "a"], ids=["sync", "async"])
def prefix(request):
    return request.param


@pytest.fixture(scope="module")
def node(prefix, tmp_path_factory):
    """Each prefix has a node of its own, since both use the same callers."""
    folder = tmp_path_factory.mktemp("calls")
    (folder / "token").write_text(TOKEN)
    policies = (CLIENTS / "cases.toml").read_text()
    with real_node(folder, policies, listen='token_file = "token"') as (address, _):
        yield f"http://{address}"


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
    found = {"outcome": reservation.decision.outcome}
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
    if call == "reset":
        return {}
    remaining = {limit["name"]: limit["remaining"] for limit in result.body.get("limits", ())}
    return {"outcome": result.outcome, "allowed": result.allowed, "remaining": remaining}


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_calls(case, prefix, node, fake):
    url = fake({"failure": case["node"]}).url if "node" in case else node
    client = Client(url, timeout=PATIENCE, token=TOKEN)
    for step in map(dict, case["steps"]):
        expect = step.pop("expect")
        try:
            found = asyncio.run(perform(client, prefix, **step))
        except NotAllowedError as error:
            found = {"outcome": error.decision.outcome}
        except InvalidCheckError:
            found = {"outcome": "invalid"}
        except UnavailableError:
            found = {"outcome": "unavailable"}
        assert ({key: found[key] for key in expect} if expect else found) == expect, step


def test_reset_of_unknown_limit_is_invalid(node):
    with pytest.raises(InvalidCheckError):
        Client(node, timeout=PATIENCE, token=TOKEN).reset({"route": "/chat", "user": "z"}, "none")

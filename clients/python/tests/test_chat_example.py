"""examples/chat/fastapi_chat.py on uvicorn, in each of three regions."""

import json
import os
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import cycle
from pathlib import Path

import httpx
import pytest
from servers import PATIENCE, PROGRAM, base_port, wait_until

from tidegate import Client

EXAMPLE = Path(__file__).parents[3] / "examples/chat"
BUDGET, ANSWER_TOKENS = 10_000, 700
PROMPT_TOKENS = 1

pytestmark = pytest.mark.skipif(not shutil.which("redis-server"), reason="install redis-server")


@pytest.fixture(scope="module")
def regions():
    """Yields the chat URL and a Tidegate client for each region."""
    with ExitStack() as stack:

        def start(*command, **options):
            process = stack.enter_context(subprocess.Popen(map(str, command), **options))
            stack.callback(process.terminate)
            return process

        def start_chat(url):
            with socket.create_server(("127.0.0.1", 0)) as listener:
                start(
                    *(sys.executable, "-B", "-m", "uvicorn", "fastapi_chat:app"),
                    *("--fd", listener.fileno(), "--log-level", "warning"),
                    cwd=EXAMPLE,
                    env={**os.environ, "TIDEGATE_URL": url},
                    pass_fds=[listener.fileno()],
                )
                return f"http://127.0.0.1:{listener.getsockname()[1]}/chat"

        dev = start(
            *(PROGRAM, "dev", "--regions", "eu,us,ap", "--store", "redis"),
            *("--policies", EXAMPLE / "policies.toml"),
            *("--base-port", stack.enter_context(base_port())),
            stdout=subprocess.PIPE,
        )
        urls = [f"http://{json.loads(dev.stdout.readline())['http']}" for _ in range(3)]
        yield {start_chat(url): Client(url, timeout=PATIENCE) for url in urls}


@pytest.fixture(scope="module")
def ask():
    with httpx.Client(timeout=PATIENCE, trust_env=False, headers={"connection": "close"}) as http:

        @contextmanager
        def ask(chat, key, max_tokens):
            """Yields the first response that is not a transient denial."""
            body, deadline = {"prompt": "hi", "max_tokens": max_tokens}, time.monotonic() + PATIENCE
            while time.monotonic() < deadline:
                with http.stream("POST", chat, json=body, headers={"x-api-key": key}) as response:
                    if response.is_success or b"is used up" in response.read():
                        yield response
                        return
                time.sleep(0.1)
            pytest.fail(response.text)

        yield ask


def counted(regions, key):
    """Returns the distinct token counts reported by the regions."""
    limits = (limit for node in regions.values() for limit in node.usage({"api_key": key}))
    return {limit["used"] for limit in limits if limit["name"] == "tokens"}


def test_it_is_under_30_lines():
    assert len((EXAMPLE / "fastapi_chat.py").read_text().splitlines()) < 30


def test_three_regions_stream_one_budget(regions, ask):
    def stream(chat, max_tokens):
        with ask(chat, "spender", max_tokens) as response:
            return PROMPT_TOKENS + len(response.read().split()) if response.is_success else 0

    with ThreadPoolExecutor() as threads:
        streamed = sum(threads.map(lambda chat: stream(chat, 1000), [*regions] * 3))
    assert 0 < streamed <= BUDGET
    # Regions would contend for the last units for seconds, so they take turns.
    chats = cycle(regions)
    while streamed < BUDGET:
        wait_until(lambda total=streamed: counted(regions, "spender") == {total})
        streamed += stream(next(chats), min(1000, BUDGET - streamed - PROMPT_TOKENS))
    assert streamed == BUDGET
    wait_until(lambda: counted(regions, "spender") == {BUDGET})

    for chat in regions:
        with ask(chat, "spender", 1) as response:
            assert response.status_code == 429
            assert response.headers["content-type"] == "application/problem+json"
            assert response.json()["violated-policies"] == ["tokens"]
            assert response.json()["retry_after"] == int(response.headers["retry-after"])


def test_a_customer_who_hangs_up_pays_for_the_tokens_so_far(regions, ask):
    with ask(next(iter(regions)), "impatient", 2000) as response:
        assert next(response.iter_text()).startswith("hi")

    def is_settled():
        first, *others = counted(regions, "impatient")
        return not others and PROMPT_TOKENS < first <= PROMPT_TOKENS + ANSWER_TOKENS

    wait_until(is_settled)

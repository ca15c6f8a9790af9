"""Prints check latency while the node is healthy, dead, hanging or slow.

Run ./check once, then: TIDEGATE=path/to/tidegate .venv/bin/python bench/failures.py
"""

import asyncio
import logging
import signal
import socket
import sys
import time
from collections import Counter
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from tidegate import Client

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
from servers import real_node, tcp_server

CHECKS = 200
POLICY = """
[[policy]]
name = "api"
key = ["api_key"]
limit = [{ name = "minute", quota = 1_000_000, window = "1m" }]
"""


async def measure(url, call, on_failure):
    client = Client(url, on_failure=on_failure)
    caller, samples = {"api_key": "k"}, []
    for _ in range(CHECKS):
        start = time.perf_counter()
        decision = client.check(caller) if call == "sync" else await client.acheck(caller)
        samples.append((time.perf_counter() - start, decision))
    client.close()
    return samples


def cost(samples):
    return f"{median(seconds for seconds, _ in samples) * 1000:.2f} ms" if samples else "-"


def statuses(samples):
    counts = Counter(decision.status for _, decision in samples)
    return ", ".join(f"{s}" if n == CHECKS else f"{s} ({n} times)" for s, n in counts.items())


def report(state, url):
    for call in ("sync", "async"):
        samples, closed = (asyncio.run(measure(url, call, mode)) for mode in ("open", "closed"))
        marked_down = [sample for sample in samples if "marked down" in (sample[1].error or "")]
        costs = map(cost, (samples[:1], samples[1:5], samples, marked_down))
        print("|", " | ".join([state, call, *costs, statuses(samples), statuses(closed)]), "|")


def main():
    logging.disable()
    print("| node | call | first check | next 4 | median | marked down | fail open | fail closed |")
    print("|---|---|--:|--:|--:|--:|---|---|")
    with TemporaryDirectory() as folder, real_node(Path(folder), POLICY) as (address, process):

        def slow_proxy(sock):
            with socket.create_connection(address.split(":")) as node:
                while request := sock.recv(65536):
                    time.sleep(0.05)
                    node.sendall(request)
                    sock.sendall(node.recv(65536))

        report("healthy", f"http://{address}")
        with tcp_server(slow_proxy) as url:
            report("slow, 50 ms", url)
        process.send_signal(signal.SIGSTOP)
        report("hangs", f"http://{address}")
        process.kill()
        process.wait()
        report("dead", f"http://{address}")


if __name__ == "__main__":
    main()

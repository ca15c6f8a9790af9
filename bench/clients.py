"""Benchmarks the client libraries inside web services. `scripts/bench clients` builds everything and calls it."""

import argparse
import asyncio
import random
import signal
import statistics
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from harness import GENERATOR_CORE, HERE, KEY, SERVER_CORE, Load, Node, Program, Redis, Request, cpu_seconds
from harness import PLENTY, dev_cluster, free_port

ORDERS = Request("GET", "/api/orders", headers=KEY)
CALLERS = 10
# Parameters of the `kills` benchmark, which offers more requests than its `strict` limit allows.
CLIENTS, QUOTA, WINDOW, WINDOWS, PER_SECOND = 20, 15_000, 10, 6, 2_000


def speed(arguments, directory, keep):
    """The service has one core. The load generator shares the other one with the node and Redis."""
    redis = keep(Redis(directory))
    # The file's quota is too large for the Redis script's fast path, which realistic limits use.
    policies = directory / "policies.toml"
    policies.write_text((HERE / "one-limit.toml").read_text().replace("1_000_000_000_000", str(PLENTY)))
    start = lambda store: keep(Node(arguments.tidegate, directory, policies, store, core=GENERATOR_CORE))
    node, on_redis = start(None), start(redis)
    # Each limiter's command-line argument and backend servers.
    limiters = {
        "none": ("nothing", [node]),
        "governor": ("governor", [node]),
        "Redis": ("redis", [redis]),
        "Tidegate": ("client", [node]),
        "Tidegate on Redis": ("client", [on_redis, redis]),
        "leases": ("leases", [node]),
    }
    usual = ["none", "Redis", "Tidegate", "Tidegate on Redis"]
    frameworks = {
        "axum": ([arguments.service, "--closed", "--timeout", 1000], limiters),
        "express": (["node", HERE.parent / "clients/js/bench/service.mjs"], usual),
        "fastapi": ([arguments.python, HERE.parent / "clients/python/bench/service.py"], usual),
        "go": ([arguments.go_service], [name for name in usual if name != "Redis"]),
    }
    print("| service | connections | limiter | requests/s | of none | p50 µs | p99 µs | service CPU µs | node and Redis CPU µs |")
    print("|---|--:|---|--:|--:|--:|--:|--:|--:|")
    for framework in arguments.frameworks or frameworks:
        command, names = frameworks[framework]
        services = {name: keep(Program(*command, limiters[name][0], limiters[name][1][0].url)) for name in names}
        for connections in (1, 32):
            rows = {name: [] for name in names}
            # The first round warms up.
            for _ in range(1 + arguments.rounds):
                for name in names:
                    rows[name].append(measure(directory, connections, services[name], limiters[name][1]))
            medians = {name: list(map(statistics.median, zip(*rounds[1:]))) for name, rounds in rows.items()}
            for name, (rate, *rest) in medians.items():
                figures = "{:,.0f} | {:.2f} | {:,.0f} | {:,.0f} | {:.1f} | {:.1f}".format(rate, rate / medians["none"][0], *rest)
                print(f"| {framework} | {connections} | {name} | {figures} |", flush=True)
        for service in services.values():
            service.end()


def measure(directory, connections, service, backends):
    """Returns requests per second, p50, p99, and the CPU time per request of the service and its backends."""
    used = lambda: [cpu_seconds(service.pid), sum(cpu_seconds(server.pid) for server in backends)]
    before = used()
    found = Load(directory, connections).run(service, ORDERS, CALLERS, 2)
    if found["errors"]:
        raise SystemExit(f"{service.process.args}: {found['errors']} requests failed")
    cpu = [(after - at) / found["requests"] * 1e6 for after, at in zip(used(), before)]
    return found["requests"] / found["seconds"], found["p50_us"], found["p99_us"], *cpu


async def send(reader, writer):
    """Sends one request and returns the response's status and headers."""
    writer.write(b"GET /api/orders HTTP/1.1\r\nHost: service\r\nX-API-Key: k\r\n\r\n")
    status, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
    headers = dict(line.split(": ", 1) for line in lines)
    await reader.readexactly(int(headers["content-length"]))
    return int(status.split()[1]), headers


async def failures(arguments, directory, keep):
    """Measures request latency while the only node is healthy, dead, frozen, or 50 ms late."""
    start = lambda: keep(Node(arguments.tidegate, directory, HERE / "one-limit.toml", core=GENERATOR_CORE))
    node, frozen = start(), start()
    frozen.signal(signal.SIGSTOP)

    async def forward_late(reader, writer):
        from_node, to_node = await asyncio.open_connection("127.0.0.1", node.port)
        while request := await reader.read(65_536):
            await asyncio.sleep(0.05)
            to_node.write(request)
            writer.write(await from_node.read(65_536))

    proxy = await asyncio.start_server(forward_late, "127.0.0.1")
    ports = {"healthy": node.port, "dead": free_port(), "hangs": frozen.port, "slow": proxy.sockets[0].getsockname()[1]}
    print("| node | fails | first five requests | later ones | status |\n|---|---|--:|--:|--:|")
    for state, port in ports.items():
        for mode, more in (("open", []), ("closed", ["--closed"])):
            server = keep(Program(arguments.service, "client", f"http://127.0.0.1:{port}", *more))
            connection, times, statuses = await asyncio.open_connection("127.0.0.1", server.port), [], set()
            for _ in range(1_000):
                began = time.monotonic()
                statuses.add(str((await send(*connection))[0]))
                times.append((time.monotonic() - began) * 1e3)
            first, later = statistics.median(times[:5]), statistics.median(times[5:])
            print(f"| {state} | {mode} | {first:.2f} ms | {later:.2f} ms | {', '.join(statuses)} |")
            server.end()
    # Let the proxy's connections close.
    await asyncio.sleep(0.1)


async def kills(arguments, nodes):
    """Twenty services with leases, each killed after a random time and started again."""
    first = int(time.time() // WINDOW) + 2
    end = (first + WINDOWS) * WINDOW
    offered, admitted, killed = Counter(), Counter(), Counter()

    async def run(url):
        while time.time() < end:
            server = await asyncio.to_thread(Program, arguments.service, "leases", url, "--closed", "--timeout", 1000)
            connection, due = await asyncio.open_connection("127.0.0.1", server.port), time.time()
            dies = min(end, due + random.expovariate(1 / arguments.lifetime))
            try:
                while (sent := time.time()) < dies:
                    status, headers = await send(*connection)
                    offered[sent // WINDOW] += 1
                    if status == 200:
                        # Use our own clock, so that a lease spent late counts against the later
                        # window.
                        admitted[max(sent // WINDOW, int(headers["x-ratelimit-reset"]) // WINDOW - 1)] += 1
                    due += random.expovariate(PER_SECOND / CLIENTS)
                    await asyncio.sleep(due - time.time())
            finally:
                server.process.kill()
            killed[dies // WINDOW] += 1

    await asyncio.gather(*(run(f"http://{nodes[at % len(nodes)]['http']}") for at in range(CLIENTS)))
    print(f"| requests | admitted, of {QUOTA:,} | leased but unused | clients killed |\n|--:|--:|--:|--:|")
    for window in range(first, first + WINDOWS):
        in_vain = (min(QUOTA, offered[window]) - admitted[window]) / QUOTA
        print(f"| {offered[window]:,} | {admitted[window]:,} | {in_vain:.2%} | {killed[window]} |")
    if max(admitted.values()) > QUOTA:
        raise SystemExit("a window is over its limit")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--tidegate", required=True)
    parser.add_argument("--service", required=True)
    parser.add_argument("--go-service")
    parser.add_argument("--python", help="an interpreter with clients/python/bench/requirements.txt")
    parser.add_argument("command", choices=["speed", "failures", "kills"])
    parser.add_argument("frameworks", nargs="*", help="of axum, express, fastapi and go; default: all")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--lifetime", type=float, default=20, help="mean seconds until a client is killed")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="tidegate-clients-") as name, ExitStack() as stack:
        directory = Path(name)

        def keep(server):
            stack.callback(lambda: server.process.poll() is None and server.end())
            return server

        if arguments.command == "speed":
            speed(arguments, directory, keep)
        elif arguments.command == "failures":
            asyncio.run(failures(arguments, directory, keep))
        else:
            policies = directory / "strict.toml"
            policies.write_text(
                '[[policy]]\nname = "api"\nkey = ["api_key"]\n[[policy.limit]]\nname = "strict"\n'
                f'quota = {QUOTA}\nwindow = "{WINDOW}s"\nscope = "global"\nconsistency = "strict"\n'
            )
            with dev_cluster(arguments.tidegate, policies, "--store", "redis", "--wan", "typical") as nodes:
                asyncio.run(kills(arguments, nodes))


if __name__ == "__main__":
    main()

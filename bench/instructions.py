"""Counts the instructions that Redis spends in scripts for each kind of request, and fails if one exceeds its budget.

Valgrind counts exactly, and every round's requests reach the node at once, so neither a busy machine nor an unoptimized
node changes the results. They include each request's share of its script call.
"""

import argparse
import json
import os
import re
import secrets
import signal
import statistics
import tempfile
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

from harness import JSON, VALGRIND, Node, Redis, cluster_settings, print_table, wait_for_peers

MINIMAL_SCRIPT = "local n = redis.call('INCR', KEYS[1]) if n == 1 then redis.call('PEXPIRE', KEYS[1], 3600000) end return n"
CALLERS = 32
ROUNDS = 9
QUOTA = 1_000_000_000
MONTH = f'quota = {QUOTA}, window = "month"'
LIMITS = {
    "month": MONTH,
    "sliding": f'quota = {QUOTA}, window = "30d", algorithm = "sliding-window"',
    "bucket": f'quota = {QUOTA}, window = "1d", algorithm = "token-bucket"',
    "ban": f'{MONTH}, ban = "1h"',
    "strict": f'{MONTH}, consistency = "strict", wait = "500ms"',
}
POLICY = '[[policy]]\nname = "{0}"\nmatch = {{ {0} = "*" }}\nkey = ["{0}"]\nlimit = [{{ name = "limit", {1} }}]\n'
# Budgets are relative, because the counts depend on how Redis was compiled. A plain check's is in minimal INCR scripts,
# and the others are in plain checks. Each leaves about a fifth for garbage collection, whose share varies between runs.
CHECK_BUDGET = 4.2
BUDGETS = {
    "check after a refund": 1.7,
    "check after 20 million units": 1.7,
    "check with an idempotency key": 2.3,
    "reserve and settle": 20,
}


class Region:
    """A node, and a connection to it for each caller."""

    def __init__(self, node):
        self.node = node
        self.connections = [HTTPConnection("127.0.0.1", node.port, timeout=30) for _ in range(CALLERS)]

    def post(self, path, bodies, is_idempotent=False):
        """Sends one request per connection while the node is suspended, so that it batches them alike in every run."""
        self.node.signal(signal.SIGSTOP)
        for connection, body in zip(self.connections, bodies):
            key = {"Idempotency-Key": secrets.token_hex(8)} if is_idempotent else {}
            connection.request("POST", path, json.dumps(body).encode(), JSON | key)
        self.node.signal(signal.SIGCONT)
        return [read_response(connection) for connection in self.connections]

    def check(self, callers, cost=1, is_idempotent=False):
        self.post("/v1/check", [{**caller, "cost": cost} for caller in callers], is_idempotent)

    def reserve(self, callers):
        return self.post("/v1/reserve", [{**caller, "cost": 100, "ttl_ms": 60_000} for caller in callers])

    def reserve_and_settle(self, callers):
        self.post("/v1/settle", [{"reservation": each["reservation"], "actual": 40} for each in self.reserve(callers)])

    def post_each(self, port, path, bodies):
        with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            for body in bodies:
                connection.request("POST", path, json.dumps(body).encode(), JSON)
                read_response(connection)


def read_response(connection):
    response = connection.getresponse()
    body = json.load(response)
    if response.status != 200 or body.get("degraded"):
        raise SystemExit(f"Redis did not admit a request: {response.status} {body}")
    return body


def new_callers(limit="month"):
    return [{"attributes": {limit: secrets.token_hex(8)}} for _ in range(CALLERS)]


class Profiler(ExitStack):
    """Runs the named regions. The Redis of the first one counts its instructions."""

    def start(self, program, names):
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="tidegate-bench-")))
        (self.directory / "policies.toml").write_text("".join(POLICY.format(*limit) for limit in LIMITS.items()))
        callgrind = [*VALGRIND, "--tool=callgrind", "--toggle-collect=evalGenericCommand"]
        callgrind += ["--dump-before=echoCommand", f"--callgrind-out-file={self.directory}/profile"]
        self.redis = self.own(Redis(self.directory, wrapper=callgrind))
        stores = [self.redis, *(self.own(Redis(self.directory)) for _ in names[1:])]

        settings = cluster_settings(program, self.directory, names) if names[1:] else [""]
        nodes = []
        for redis, text in zip(stores, settings):
            # Valgrind slows Redis down about fifty times.
            store = f'[store]\nkind = "redis"\nurl = "{redis.url}"\ntimeout = "5s"\n[store.breaker]\np95 = "off"\n'
            nodes.append(self.own(Node(program, self.directory, "policies.toml", store=store, settings=text)))
        wait_for_peers(nodes)
        return [Region(node) for node in nodes]

    def own(self, server):
        self.callback(server.kill)
        return server

    def take_count(self):
        """Returns the instructions since the previous call."""
        self.redis.query("echo", "dump")
        [profile] = self.directory.glob("profile.*")
        count = re.search(r"^(?:summary|totals): (\d+)", profile.read_text(), re.MULTILINE)[1]
        profile.unlink()
        return int(count)

    def measure(self, send, prepare=None, limit="month", before_round=None):
        """Returns the instructions per caller. The lower quartile leaves out rounds with background calls."""
        callers = new_callers(limit)
        (prepare or send)(callers)
        counts = []
        for _ in range(ROUNDS):
            if before_round:
                before_round()
            self.take_count()
            send(callers)
            counts.append(self.take_count())
        return statistics.quantiles(counts)[0] / CALLERS

    def minimal_script(self):
        [script] = self.redis.query("script", "load", MINIMAL_SCRIPT)
        return self.measure(lambda _: self.redis.query("-r", str(CALLERS), "evalsha", script.strip(), "1", "counter"))


def common_requests(profiler, region):
    measure, check = profiler.measure, region.check
    yield "minimal `INCR` script", profiler.minimal_script()
    yield "check", measure(check)
    yield "check after a refund", measure(check, region.reserve_and_settle)
    yield "check after 20 million units", measure(check, lambda callers: check(callers, 20_000_000))
    yield "check with an idempotency key", measure(lambda callers: check(callers, is_idempotent=True))
    yield "reserve and settle", measure(region.reserve_and_settle)


def other_requests(profiler, region):
    def credit(callers):
        region.post_each(region.node.admin, "/v1/credit", [{**each, "amount": 5, "limit": "limit"} for each in callers])

    measure, check = profiler.measure, region.check
    for name, limit in [("sliding window", "sliding"), ("bucket", "bucket")]:
        yield name, measure(check, limit=limit)
        yield f"{name} after a refund", measure(check, region.reserve_and_settle, limit)
        yield f"{name} with an idempotency key", measure(lambda callers: check(callers, is_idempotent=True), limit=limit)
    yield "first check of a caller", measure(lambda _: check(new_callers()))
    yield "check after a credit", measure(check, credit)
    yield "check of a limit with a ban", measure(check, limit="ban")
    yield "check with an open reservation", measure(check, region.reserve)


def first_checks_in_epoch(profiler, region):
    """Gives the records an old epoch tag, as a failover does to those that no node has cached. See step/compact.lua."""
    retag = """for _, hash in ipairs(redis.call('KEYS', '*}????????????')) do
      local fields = redis.call('HGETALL', hash)
      for i = 1, #fields, 2 do
        local record = fields[i + 1]
        if #fields[i] == 16 then redis.call('HSET', hash, fields[i], record:sub(1, 10) .. 'old!' .. record:sub(15, 24)) end
      end
    end"""
    cost = profiler.measure(region.check, before_round=lambda: profiler.redis.query("eval", retag, "0"))
    yield "first check after a new epoch", cost


def multi_region_requests(profiler, home, remote):
    def check_in_both(callers):
        remote.check(callers)
        home.check(callers)

    def make_hot(callers):
        end = time.monotonic() + 3
        while time.monotonic() < end:
            check_in_both(callers)

    def exceed_share(callers):
        home.post_each(home.node.port, "/v1/check", [{**caller, "cost": QUOTA * 6 // 10} for caller in callers])

    yield "`strict` check after a transfer", profiler.measure(home.check, exceed_share, "strict")
    yield "hot caller in two regions, with its merges", profiler.measure(check_in_both, make_hot)


def count_all(program, is_complete):
    parts = [(common_requests, ["eu"])]
    if is_complete:
        parts += [(other_requests, ["eu"]), (first_checks_in_epoch, ["eu"]), (multi_region_requests, ["eu", "us"])]
    counts = {}
    for part, names in parts:
        with Profiler() as profiler:
            counts.update(part(profiler, *profiler.start(program, names)))
    return counts


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tidegate", required=True, type=os.path.abspath, help="any build of the node")
    parser.add_argument("--all", action="store_true", help="also measure the requests that have no budget")
    arguments = parser.parse_args()

    counts = count_all(arguments.tidegate, arguments.all)
    ratios = {name: count / counts["check"] for name, count in counts.items()}
    columns = {
        "instructions": {name: f"{round(count, -3):,.0f}" for name, count in counts.items()},
        "relative": {name: f"{ratio:.2f}" for name, ratio in ratios.items()},
    }
    print_table("request", columns)

    excesses = [f"{name}: over {budget} plain checks" for name, budget in BUDGETS.items() if ratios[name] > budget]
    if counts["check"] > CHECK_BUDGET * counts["minimal `INCR` script"]:
        excesses.append(f"check: over {CHECK_BUDGET} minimal scripts")
    if excesses:
        raise SystemExit("These requests exceed their budgets in bench/instructions.py:\n  " + "\n  ".join(excesses))


if __name__ == "__main__":
    main()

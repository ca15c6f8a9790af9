"""Counts the instructions that Redis spends in scripts for each kind of request, and fails if one exceeds its budget.

Valgrind counts exactly, and the figures for requests are at a fixed number of script calls per round, so neither a slow machine
nor an unoptimized node changes them. They include each request's share of those calls. Every hash that a request touches is
as full as with ten million callers.
"""

import argparse
import json
import os
import re
import secrets
import signal
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

from harness import JSON, MINIMAL_SCRIPT, VALGRIND, Node, Redis, cluster_settings, print_table, wait_for_peers, wait_until
from testbed import free_port

CALLERS = 96
# The script calls that carry one step of a round's requests.
CALLS_PER_STEP = 8
# Few enough that their round often falls between two of the node's probes.
LONE_CALLERS = 4
# A node scans its callers' labels on a timer, and one scan of full hashes can span dozens of rounds. So a measurement
# goes on until this many rounds have had no scan. The maximum is for requests that scan by themselves.
QUIET_ROUNDS = 12
MAX_ROUNDS = 100
CALLERS_PER_HASH = 10_000_000 // 4_096
QUOTA = 1_000_000_000
MONTH = f'quota = {QUOTA}, window = "month"'
SLIDING = f'quota = {QUOTA}, algorithm = "sliding-window"'
BUCKET = f'quota = {QUOTA}, window = "1d", algorithm = "token-bucket"'
# Under Valgrind, checks would outlast a window of one second.
WINDOWS = [f'{SLIDING}, window = "10s"', f'{SLIDING}, window = "1h"']
# Each policy is named after the attribute that selects it.
LIMITS = {
    "month": [MONTH],
    "sliding": [f'{SLIDING}, window = "30d"'],
    "bucket": [BUCKET],
    "ban": [f'{MONTH}, ban = "1h"'],
    "strict": [f'{MONTH}, consistency = "strict", wait = "500ms"'],
    "windows": WINDOWS,
    "metered": [*WINDOWS, MONTH],
    "plans": [f'{BUCKET}, scope = "region"', f'{MONTH}, anchor = "billing_date"'],
    # The `pro` tier of docs/recipes/token-budget.md.
    "tokens": [
        'quota = 600, window = "1m"',
        'unit = "tokens", quota = 20_000_000, window = "month", anchor = "billing_date", consistency = "strict", wait = "500ms"',
        'algorithm = "concurrency", quota = 40, window = "10m"',
    ],
}
LABELED = ("metered", "plans", "tokens")
MINIMAL = "minimal `INCR` script"
# In minimal scripts, because the counts depend on how Redis was compiled. Garbage collection makes them vary by a few
# percent between runs. A check in three regions costs one check with a monthly quota and two merges.
BUDGETS = {
    "two sliding windows": 3.3,
    "the same, plus a monthly quota and `labels`": 4.0,
    "the same with a check ID": 4.3,
    "a bucket and a billing month, with 28 dates": 4.5,
    "a monthly quota": 2.4,
    "the same after a refund": 4.4,
    "the same after 20 million units": 4.4,
    "the same with an idempotency key": 5.5,
    "reserve and settle": 36,
    "the same in the token budget recipe": 98,
    "merge of a monthly count": 3.2,
}
# Lists the hashes that have fewer fields than ARGV[1]. `step/parts.lua` describes them.
SMALL_HASHES = """local small = {}
for _, hash in ipairs(redis.call('KEYS', '*}???????????')) do
  if redis.call('HLEN', hash) < tonumber(ARGV[1]) then table.insert(small, hash) end
end
return small"""
# Adds ARGV[1] invented callers to a hash. Their values never expire.
FILL_HASH = """if redis.call('EXISTS', 'template') == 0 then
  local value = struct.pack('>BI4', 15, 4294967295) .. string.rep(' ', 99)
  for n = 1, tonumber(ARGV[1]) do redis.call('HSET', 'template', string.format('%016d', n), value) end
end
local fields = redis.call('HGETALL', KEYS[1])
redis.call('COPY', 'template', KEYS[1], 'REPLACE')
redis.call('HSET', KEYS[1], unpack(fields))"""


def policy(name, limits):
    tables = ", ".join(f'{{ name = "limit-{index}", {limit} }}' for index, limit in enumerate(limits))
    labels = f'labels = ["{name}"]\n' if name in LABELED else ""
    return f'[[policy]]\nname = "{name}"\nmatch = {{ {name} = "*" }}\nkey = ["{name}"]\n{labels}limit = [{tables}]\n'


class Round(NamedTuple):
    """Redis's work per caller."""

    instructions: float
    calls: float


class Region:
    """A node, and a connection to it for each caller."""

    def __init__(self, node, redis):
        self.node = node
        self.redis = redis
        self.connections = [HTTPConnection("127.0.0.1", node.port, timeout=30) for _ in range(CALLERS)]
        self.sends_one_by_one = False

    def post(self, path, bodies, header=None):
        """Sends one request per connection, with a random value in `header`. They queue up, so the node fills its calls as it would under full load."""

        def send(connection: HTTPConnection, body: object) -> HTTPConnection:
            key = {header: secrets.token_hex(8)} if header else {}
            connection.request("POST", path, json.dumps(body).encode(), JSON | key)
            return connection

        if self.sends_one_by_one:
            return [read_response(send(*pair)) for pair in zip(self.connections, bodies)]
        with suspended(self.redis):
            for pair in zip(self.connections, bodies):
                send(*pair)
            wait_until("the requests have queued", lambda: self.node.metric("tidegate_store_calls") >= CALLERS, interval=0.01)
        return [read_response(connection) for connection in self.connections]

    def check(self, callers, cost=1, header=None):
        self.post("/v1/check", [{**caller, "cost": cost} for caller in callers], header)

    def reserve(self, callers):
        return self.post("/v1/reserve", [{**caller, "cost": 100, "ttl_ms": 60_000} for caller in callers])

    def reserve_and_settle(self, callers):
        self.post("/v1/settle", [{"reservation": each["reservation"], "actual": 40} for each in self.reserve(callers)])

    def spend_tokens(self, callers):
        terms = {"costs": {"tokens": 8000}, "ttl_ms": 60_000, "on_expiry": "charge"}
        reserved = self.post("/v1/reserve", [caller | terms for caller in callers])
        self.post("/v1/settle", [{"reservation": each["reservation"], "costs": {"tokens": 1234}} for each in reserved])

    def post_each(self, port, path, bodies):
        with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
            for body in bodies:
                connection.request("POST", path, json.dumps(body).encode(), JSON)
                read_response(connection)


@contextmanager
def suspended(server):
    server.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        server.signal(signal.SIGCONT)


def read_response(connection):
    response = connection.getresponse()
    body = json.load(response)
    if response.status != 200 or body.get("degraded"):
        raise SystemExit(f"Redis did not admit a request: {response.status} {body}")
    return body


def new_callers(limit="month"):
    dates = (f"2026-01-{1 + index % 28:02}" for index in range(CALLERS))
    return [{"attributes": {limit: secrets.token_hex(8), "billing_date": date}} for date in dates]


class Profiler(ExitStack):
    """Runs the named regions. The Redis of the first one counts its instructions."""

    def start(self, program, names, is_cluster=False):
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="tidegate-bench-")))
        (self.directory / "policies.toml").write_text("".join(policy(*limits) for limits in LIMITS.items()))
        callgrind = [*VALGRIND, "--tool=callgrind", "--compress-strings=no", "--toggle-collect=readQueryFromClient"]
        # The probes' INFO would outweigh a whole round.
        callgrind += ["--toggle-collect=infoCommand", "--dump-before=echoCommand", f"--callgrind-out-file={self.directory}/profile"]
        bus = ["--cluster-enabled", "yes", "--cluster-port", free_port()] if is_cluster else []
        self.redis = self.own(Redis(self.directory, *bus, wrapper=callgrind))
        if is_cluster:
            # Nodes treat the 16 shards of one primary as they would on any number.
            self.redis.query("cluster", "addslotsrange", "0", "16383")
            wait_until("Redis Cluster is up", lambda: "cluster_state:ok" in self.redis.query("cluster", "info")[0])
        # A slowed or suspended script can outlast the default of 5 s, after which Redis rejects other commands.
        self.redis.query("config", "set", "lua-time-limit", "600000")
        stores = [self.redis, *(self.own(Redis(self.directory)) for _ in names[1:])]

        settings = cluster_settings(self.directory, names)
        nodes = []
        for redis, text in zip(stores, settings):
            # Valgrind slows Redis down about fifty times.
            url = redis.url.replace("redis://", "redis-cluster://") if is_cluster else redis.url
            store = f'[store]\nurl = "{url}"\ntimeout = "5s"\n[store.breaker]\np95 = "off"\n'
            nodes.append(self.own(Node(program, self.directory, "policies.toml", store=store, settings=text)))
        wait_for_peers(nodes)
        self.regions = [Region(*pair) for pair in zip(nodes, stores)]
        return self.regions

    def own(self, server):
        self.callback(server.kill)
        return server

    def take_count(self):
        """Returns the instructions and the script calls since the previous call."""
        self.redis.query("echo", "dump")
        [profile] = self.directory.glob("profile.*")
        text = profile.read_text()
        profile.unlink()
        count = re.search(r"^(?:summary|totals): (\d+)", text, re.MULTILINE)[1]
        return int(count), sum(map(int, re.findall(r"^cfn=evalShaCommand\ncalls=(\d+)", text, re.MULTILINE)))

    def scans(self):
        """Returns how often HSCAN has run, as text."""
        return re.findall(r"cmdstat_hscan:calls=(\d+)", self.redis.query("info", "commandstats")[0])

    def fill_hashes(self):
        """Fills one hash per call, since a long script would make the node think that Redis is down."""
        for name in self.redis.query("eval", SMALL_HASHES, "0", str(CALLERS_PER_HASH))[0].split():
            self.redis.query("eval", FILL_HASH, "1", name, str(CALLERS_PER_HASH))
        # Anti-entropy and rankings run at a fixed rate, whatever the traffic. This makes them fail at once.
        self.redis.query("acl", "setuser", "default", "-zrangebyscore")

    def cheapest_round(self, send, callers, before_round=None):
        """Returns the round with the fewest instructions, which has the least background work."""
        rounds, quiet_rounds = [], 0
        while quiet_rounds < QUIET_ROUNDS and len(rounds) < MAX_ROUNDS:
            if before_round:
                before_round()
            scans = self.scans()
            self.take_count()
            send(callers)
            instructions, calls = self.take_count()
            rounds.append(Round(instructions / len(callers), calls / len(callers)))
            quiet_rounds += self.scans() == scans
        return min(rounds)

    def prepared_callers(self, prepare, limit="month"):
        callers = new_callers(limit)
        prepare(callers)
        self.fill_hashes()
        return callers

    def measure(self, send, prepare=None, limit="month", before_round=None):
        """Returns the instructions per caller, at CALLS_PER_STEP.

        A node allows more calls in flight if its probes take longer, so a slow machine spreads a round over more calls. A round
        of lone requests shows what each further call costs.
        """
        callers = self.prepared_callers(prepare or send, limit)
        queued = self.cheapest_round(send, callers, before_round)
        self.regions[0].sends_one_by_one = True
        lone = self.cheapest_round(send, callers[:LONE_CALLERS], before_round)
        self.regions[0].sends_one_by_one = False

        per_call = (lone.instructions - queued.instructions) / (lone.calls - queued.calls)
        further_calls = queued.calls - int(lone.calls) * CALLS_PER_STEP / CALLERS
        return queued.instructions - further_calls * per_call

    def measure_as_sent(self, send, prepare=None):
        """Returns the instructions per caller, for work whose calls do not follow the requests."""
        return self.cheapest_round(send, self.prepared_callers(prepare or send)).instructions

    def minimal_script(self):
        [script] = self.redis.query("script", "load", MINIMAL_SCRIPT)
        # More calls even out the garbage collection, which runs after every fiftieth.
        return self.measure_as_sent(lambda _: self.redis.query("-r", str(10 * CALLERS), "evalsha", script.strip(), "1", "counter")) / 10


def common_requests(profiler, region):
    measure, check = profiler.measure, region.check
    yield MINIMAL, profiler.minimal_script()
    yield "two sliding windows", measure(check, limit="windows")
    yield "the same, plus a monthly quota and `labels`", measure(check, limit="metered")
    yield "the same with a check ID", measure(lambda callers: check(callers, header="Tidegate-Check-Id"), limit="metered")
    yield "a bucket and a billing month, with 28 dates", measure(check, limit="plans")
    yield "a monthly quota", measure(check)
    yield "the same after a refund", measure(check, region.reserve_and_settle)
    yield "the same after 20 million units", measure(check, lambda callers: check(callers, 20_000_000))
    yield "the same with an idempotency key", measure(lambda callers: check(callers, header="Idempotency-Key"))
    yield "reserve and settle", measure(region.reserve_and_settle)
    yield "the same in the token budget recipe", measure(region.spend_tokens, limit="tokens")


def merges(profiler, home, remote):
    def check_remotely(callers):
        merged = home.node.metric("tidegate_merges_total") + len(callers)
        with suspended(home.redis):
            remote.check(callers)
            wait_until("the merges have queued", lambda: home.node.metric("tidegate_merges_waiting") >= len(callers), interval=0.01)
        wait_until("the counts are merged", lambda: home.node.metric("tidegate_merges_total") >= merged, interval=0.02)

    yield "merge of a monthly count", profiler.measure_as_sent(check_remotely)


def other_requests(profiler, region):
    def credit(callers):
        region.post_each(region.node.admin, "/v1/credit", [{**each, "amount": 5, "limit": "limit-0"} for each in callers])

    measure, check = profiler.measure, region.check
    for name, limit in [("sliding window", "sliding"), ("bucket", "bucket")]:
        yield name, measure(check, limit=limit)
        yield f"{name} after a refund", measure(check, region.reserve_and_settle, limit)
        yield f"{name} with an idempotency key", measure(lambda callers: check(callers, header="Idempotency-Key"), limit=limit)
    yield "check after a credit", measure(check, credit)
    yield "check of a limit with a ban", measure(check, limit="ban")
    yield "check with an open reservation", measure(check, region.reserve)
    yield "first check of a caller, in a new hash", measure(lambda callers: check(new_callers()[: len(callers)]))


def first_checks_in_epoch(profiler, region):
    """Gives the records an old epoch tag, as a failover does to those that no node has cached. See value.lua."""
    script = """for _, field in ipairs(redis.call('HKEYS', KEYS[1])) do
      local value = #field == 16 and not tonumber(field) and redis.call('HGET', KEYS[1], field)
      if value then redis.call('HSET', KEYS[1], field, value:sub(1, 11) .. 'old!' .. value:sub(16, 29) .. '\\0\\0\\0' .. value:sub(33, 38)) end
    end"""

    def retag():
        # One hash per call, for the same reason as in `fill_hashes`.
        for name in profiler.redis.query("keys", "*}???????????")[0].split():
            profiler.redis.query("eval", script, "1", name)

    cost = profiler.measure(region.check, before_round=retag)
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
    yield "hot caller in two regions, with its merges", profiler.measure_as_sent(check_in_both, make_hot)


def on_cluster(profiler, region):
    def check_both(callers):
        both = [{"attributes": {**caller["attributes"], "sliding": caller["attributes"]["metered"][::-1]}} for caller in callers]
        region.post_each(region.node.port, "/v1/check/batch", [{"checks": both}] * 2)

    callers = [caller for _ in range(10) for caller in new_callers("metered")]
    check_both(callers)
    yield "a billed and a second policy on Redis Cluster", profiler.cheapest_round(check_both, callers).instructions / 2


def count_all(program, is_complete):
    parts = [(common_requests, ["eu"]), (merges, ["eu", "us"])]
    if is_complete:
        parts += [(other_requests, ["eu"]), (first_checks_in_epoch, ["eu"]), (multi_region_requests, ["eu", "us"]), (on_cluster, ["eu"])]
    counts = {}
    for part, names in parts:
        with Profiler() as profiler:
            counts.update(part(profiler, *profiler.start(program, names, part is on_cluster)))
    return counts


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tidegate", required=True, type=os.path.abspath, help="any build of the node")
    parser.add_argument("--all", action="store_true", help="also measure the requests that have no budget")
    arguments = parser.parse_args()

    counts = count_all(arguments.tidegate, arguments.all)
    ratios = {name: count / counts[MINIMAL] for name, count in counts.items()}
    columns = {
        "instructions": {name: f"{round(count, -3):,.0f}" for name, count in counts.items()},
        "minimal scripts": {name: f"{ratio:.1f}" for name, ratio in ratios.items()},
    }
    print_table("request", columns)

    excesses = [f"{name}: over {budget} minimal scripts" for name, budget in BUDGETS.items() if ratios[name] > budget]
    if excesses:
        raise SystemExit("These requests exceed their budgets in bench/instructions.py:\n  " + "\n  ".join(excesses))


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""Customers spend their budgets in three regions, through a partition, a killed gateway and a restart of Redis.

Exit code 0 means that no customer received more than docs/recipes/token-budget.md states, and that most of each budget was usable.
"""

import argparse
import json
import os
import queue
import random
import secrets
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from urllib.parse import urlparse

sys.dont_write_bytecode = True
from gateway import TTL_MS, Tidegate

HERE = Path(__file__).parent
REGIONS = ["eu", "us", "ap"]
MAX_TOKENS = 4_000
# Streams at a time in each region. A customer has at most one of them.
STREAMS = 15
# Concurrent streams for the customer whose gateways only report usage.
METERED_STREAMS = 50
# After Redis loses data during a partition, `strict` limits resume within this time.
RECOVERY_SECONDS = 30
# The most tokens that a customer may receive beyond the budget, by plan.
BOUNDS = {
    "prepaid": 0,
    "metered": METERED_STREAMS * MAX_TOKENS,
}


class World:
    """Three regions, each with a Redis, two Tidegate nodes and a gateway. Tracks the tokens each customer receives."""

    def __init__(self, stack, arguments, contracts):
        self.stack, self.contracts = stack, contracts
        self.received = dict.fromkeys(contracts, 0)
        self.lock, self.began = threading.Lock(), time.monotonic()
        self.last_piece = self.began
        self.recovery_deadline = self.began
        self.faults_ended = threading.Event()
        self.home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (self.home / "token").write_text(secrets.token_hex(32))
        (self.home / "contracts.json").write_text(json.dumps(contracts))
        cluster = self.start(
            *(arguments.tidegate, "dev", "--regions", ",".join(REGIONS), "--base-port", str(arguments.base_port)),
            *("--store", "redis", "--nodes-per-region", "2", "--wan", "typical", "--restart"),
            *("--policies", HERE / "policies.toml", "--token-file", self.home / "token"),
        )
        self.nodes = [json.loads(first_line(cluster)) for _ in range(2 * len(REGIONS))]
        self.model = first_line(self.start(sys.executable, HERE / "model.py"))
        self.gateways = {region: self.start_gateway(region) for region in REGIONS}

    def start(self, *command):
        process = self.stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        self.stack.callback(process.terminate)
        return process

    def addresses(self, region, kind):
        return [node[kind] for node in self.nodes if node["region"] == region]

    def start_gateway(self, region):
        process = self.start(
            *(sys.executable, HERE / "gateway.py", "--model", self.model, "--nodes", *self.addresses(region, "http")),
            *("--token-file", self.home / "token", "--contracts", self.home / "contracts.json"),
        )
        return process, first_line(process)

    def kill_gateway(self, region):
        self.gateways[region][0].kill()
        self.gateways[region] = self.start_gateway(region)

    def restart_redis(self, region):
        url = urlparse(self.addresses(region, "store")[0])
        with socket.create_connection((url.hostname, url.port)) as redis:
            redis.sendall(b"SHUTDOWN NOSAVE\r\n")
        self.recovery_deadline = time.monotonic() + RECOVERY_SECONDS

    def partition(self, region, is_partitioned):
        for node in self.nodes:
            fault = {"to": "*" if node["region"] == region else region, "partition": is_partitioned}
            with closing(HTTPConnection(node["admin"])) as admin:
                admin.request("PUT", "/v1/faults", json.dumps(fault))
                assert admin.getresponse().status == 200

    def ask(self, region, customer):
        """Streams one response. Returns whether the request was admitted."""
        try:
            with closing(HTTPConnection(self.gateways[region][1], timeout=30)) as gateway:
                request = {"customer": customer, "prompt": "the tide comes in", "max_tokens": MAX_TOKENS}
                gateway.request("POST", "/", json.dumps(request).encode())
                response = gateway.getresponse()
                for line in response:
                    with self.lock:
                        self.received[customer] += json.loads(line)["tokens"]
                        self.last_piece = time.monotonic()
                return response.status == 200
        except (OSError, HTTPException):
            return False

    def is_quiet(self):
        """Whether all requests were denied for longer than a reservation lasts, and no region is still recovering."""
        now = time.monotonic()
        return now > self.recovery_deadline and now - self.last_piece > TTL_MS / 1000 + 2

    def spend(self, region, turns):
        """Sends requests for the queued customers until the faults have ended and no more are admitted."""
        while not (self.faults_ended.is_set() and self.is_quiet()):
            customer = turns.get()
            if not self.ask(region, customer):
                time.sleep(random.uniform(0.1, 0.5))
            turns.put(customer)

    def counted(self, customer):
        tidegate = Tidegate(self.addresses("eu", "http"), (self.home / "token").read_text())
        contract = self.contracts[customer]
        check = {
            "attributes": {"customer": customer},
            "limits": [{"name": "monthly", "quota": contract["budget"]}],
            "cost": 0,
        }
        return tidegate.call("/v1/check", check)["limits"][0]["used"]

    def say(self, text):
        print(f"{time.monotonic() - self.began:5.1f} s  {text}", flush=True)


def first_line(process):
    return process.stdout.readline().strip() or sys.exit(f"{process.args[0]} {process.args[1]} did not start")


def queue_of(customers):
    turns = queue.SimpleQueue()
    for customer in random.sample(customers, len(customers)):
        turns.put(customer)
    return turns


def through_faults(world, customers):
    world.say(f"{len(customers)} customers begin to stream; a third of them use eu only")
    budgets = sum(world.contracts[customer]["budget"] for customer in customers)
    faults = [
        (0.15, "ap is cut off", lambda: world.partition("ap", True)),
        (0.30, "the gateway of us is killed", lambda: world.kill_gateway("us")),
        (0.45, "the Redis of eu restarts, empty", lambda: world.restart_redis("eu")),
        (0.70, "the cut heals", lambda: world.partition("ap", False)),
    ]
    world.last_piece = time.monotonic()
    with ThreadPoolExecutor(STREAMS * len(REGIONS)) as pool:
        for region in REGIONS:
            turns = queue_of(customers if region == "eu" else customers[len(customers) // 3 :])
            for _ in range(STREAMS):
                pool.submit(world.spend, region, turns)
        try:
            for part, text, fault in faults:
                while sum(world.received.values()) < part * budgets and not world.is_quiet():
                    time.sleep(0.05)
                world.say(f"{sum(world.received.values()) / budgets:.0%} of the budgets are spent, and {text}")
                fault()
        finally:
            # Customers keep trying, since the units that ap held have only just become reachable.
            world.last_piece = time.monotonic()
            world.faults_ended.set()


def only_reporting(world, customer):
    world.say(f"one customer has {METERED_STREAMS} streams at a time, which are reported afterwards")
    world.last_piece = time.monotonic()
    with ThreadPoolExecutor(METERED_STREAMS) as pool:
        for stream in range(METERED_STREAMS):
            pool.submit(world.spend, REGIONS[stream % len(REGIONS)], queue_of([customer]))


def judge(world):
    """Prints tokens against budgets, and returns whether the promises held."""
    row = "{:9} {:>9} {:>10} {:>10} {:>10} {:>8} {:>10} {:>8}".format
    print("\n" + row("plan", "customers", "budgets", "received", "counted", "are over", "most over", "bound"))
    holds = True
    for plan, bound in BOUNDS.items():
        budgets = {name: contract["budget"] for name, contract in world.contracts.items() if contract["plan"] == plan}
        over = [max(0, world.received[name] - budget) for name, budget in budgets.items()]
        received = sum(world.received[name] for name in budgets)
        counted = sum(world.counted(name) for name in budgets)
        numbers = [len(budgets), sum(budgets.values()), received, counted, sum(map(bool, over)), max(over), bound]
        print(row(plan, *(f"{number:,}" for number in numbers)))
        holds &= max(over) <= bound and received >= 0.7 * sum(budgets.values())
    print("\nEvery customer is within the bound." if holds else "\nA promise was BROKEN.")
    return holds


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tidegate", required=True, help="the executable")
    parser.add_argument("--base-port", type=int, default=18000)
    parser.add_argument("--short", action="store_true", help="with 10 customers instead of 50")
    arguments = parser.parse_args()
    # The nodes would warn of every failure in the story.
    os.environ.setdefault("RUST_LOG", "off")
    contracts = {
        f"customer-{number}": {"plan": "prepaid", "budget": 40_000 + 10_000 * (number % 5)}
        for number in range(10 if arguments.short else 50)
    }
    metered = {"plan": "metered", "budget": 300_000 if arguments.short else 1_000_000}
    with ExitStack() as stack:
        world = World(stack, arguments, contracts | {"acme": metered})
        through_faults(world, list(contracts))
        only_reporting(world, "acme")
        return 0 if judge(world) else 1


if __name__ == "__main__":
    sys.exit(main())

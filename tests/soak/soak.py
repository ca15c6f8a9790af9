"""Runs a cluster under load and faults, and lets the checker judge the history. `scripts/internal/soak` starts it.

A soak has rounds. In each, clients use new accounts while faults strike. Then the cluster recovers, and the accounts are
read back. At the end, those of all rounds are read again, since later faults must not have changed them.
Some rounds have routine operations instead of faults.

Those accounts never end, so a node's tables grow with them. With `--memory`, they end after a minute instead. Their sums
are then not judged, but all of a node's memory must level off.

Meanwhile, long-lived customers send requests through nginx and Express, and their billing month ends halfway through.
"""

import argparse
import itertools
import os
import random
import shutil
import sys
import threading
import time
import tomllib
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import customer_checker
import probe_checker
import verify
from audit import Auditor, recover
from checker import BOOKED, Account
from clients import Driver, HttpClient, LibraryClient, Receiver
from cluster import ADMIN, Cluster
from customers import CUSTOMER_POLICIES, Calendar, Customers
from faults import DECKS, Injection, Postponed
from history import DONE, FAILED, REGIONS, UNKNOWN, History, Incident, Limit, Note, kind_of, round_of
from network import Network
from operations import OPERATIONS, STANDALONE_REGION, Operator
from probes import Prober
from watch import GOSSIP_RETENTION, MAX_GROWTH, MAX_LEVEL_GROWTH, RARE_STATES, Watch, fill_tables

POLICIES = (Path(__file__).parent / "policies.toml").read_text()
LANGUAGES = ("Rust", "Go", "JavaScript", "Python")
# How long each round keeps injecting faults, in seconds.
ROUND = 15
# One in this many rounds has operations: until each has run once, and from then on.
INITIAL_OPERATION_INTERVAL = 2
OPERATION_INTERVAL = 4
# Run lengths in seconds. A LONG run includes every operation and must reach every rare state.
# A VERY_LONG one must also show stable memory.
LONG, VERY_LONG = 600, 1_800
# Stopped nodes are remembered for a while, so memory cannot level off before then. That must fit in the first third of
# a `--memory` run, which is not judged.
MIN_MEMORY_RUN = 3 * GOSSIP_RETENTION
# Nodes and stores share the CPU with their clients, and time out constantly if the load saturates it.
DEFAULT_SLOWDOWN = 1 if len(os.sched_getaffinity(0)) >= 4 else 3


class Soak:
    def __init__(self, arguments, history):
        self.arguments, self.history = arguments, history
        self.random = random.Random(arguments.seed)
        policies = POLICIES.replace('"400d"', '"1m"') if arguments.memory else POLICIES
        for policy in tomllib.loads(policies)["policy"]:
            for limit in policy["limit"]:
                known = {name: value for name, value in limit.items() if name in Limit.__slots__}
                history.add(Limit(policy["match"]["kind"], policy["name"], **known))
        network = Network(arguments.folder)
        calendar = Calendar(arguments.seconds)
        policies += f"\n{CUSTOMER_POLICIES}"
        self.cluster = Cluster(
            arguments.tidegate, arguments.folder, network, policies, arguments.store_timeout, calendar.clock_offset
        )
        self.customers = Customers(self.cluster, history, calendar)
        self.receiver = Receiver(history, self.cluster.event_secret)
        # With a second node, a library would retry checks without the ledger seeing both attempts.
        self.drivers = [
            Driver(language, self.cluster, [node], arguments)
            for region in REGIONS
            for language, node in zip(LANGUAGES, itertools.cycle(self.cluster.nodes_in(region)))
        ]
        self.lessees = [Driver("Rust", self.cluster, self.cluster.nodes_in(region), arguments) for region in REGIONS]
        self.watch = Watch(self.cluster, history)
        self.auditor = Auditor(self.cluster, history, self.fork(), arguments.convergence)
        self.prober = Prober(self.cluster, history, self.fork())
        self.operator = Operator(self.cluster, history, self.prober, self.fork(), self.selected(OPERATIONS))
        # The faults remaining in each deck, so that all of them occur before any repeats.
        self.cards = {deck: [] for deck in DECKS}
        self.round = 0

    def fork(self):
        """Random numbers for one thread."""
        return random.Random(self.random.getrandbits(64))

    def selected(self, names):
        return [name for name in names if not self.arguments.faults or name in self.arguments.faults]

    def run(self):
        recover(self.cluster, self.history, 0)
        # Moving to a new Redis restarts every node in that region.
        candidates = [node for node in self.cluster.nodes if node.region != STANDALONE_REGION]
        spared = candidates[self.arguments.seed % len(candidates)]
        if self.arguments.memory:
            fill_tables(spared)
        self.customers.start()
        begun = time.monotonic()
        for self.round in itertools.count(1):
            if self.arguments.memory or time.monotonic() - begun > self.arguments.seconds / 4:
                self.watch.spared = spared
            self.play_round()
            self.customers.invoice()

            awaits_operations = self.arguments.seconds >= LONG and self.operator.never_run
            if time.monotonic() - begun > self.arguments.seconds and not awaits_operations:
                break

        self.history.add(Note("final audit", {"seed": self.arguments.seed, "spared": spared.name}, time.monotonic()))
        self.customers.finish(self.arguments.convergence)
        self.prober.finish()
        # Regional limits are not replicated, so a later store loss may erase them.
        accounts = [name for name in self.judged_accounts() if kind_of(name) != "local"]
        # New readings must not replace those that have shown a finding.
        self.auditor.audit([name for name in accounts if not Account(self.history, name).findings()])

    def judged_accounts(self):
        return [] if self.arguments.memory else list(self.history.operations)

    def is_operations_round(self):
        interval = INITIAL_OPERATION_INTERVAL if self.operator.never_run else OPERATION_INTERVAL
        has_faults = any(map(self.selected, DECKS.values()))
        return bool(self.operator.names) and (self.round % interval == 0 or not has_faults)

    def disturb(self, pool):
        """Runs this round's operations or faults."""
        if self.is_operations_round():
            with self.customers.routine_traffic():
                self.operator.work(self.round, self.watch.spared)
            return

        decks = [deck for deck in DECKS if self.random.random() < 0.7]
        for faults in [pool.submit(self.play, deck, self.fork()) for deck in decks]:
            faults.result()

    def play_round(self):
        self.prober.start_round(self.round)
        stop, end = threading.Event(), time.monotonic() + ROUND
        with ThreadPoolExecutor(100) as pool:
            load = [pool.submit(repeat, action, pause, stop) for action, pause in self.clients()]
            try:
                self.disturb(pool)
                time.sleep(max(3, end - time.monotonic()))
            finally:
                stop.set()
        for client in load:
            client.result()
        ended = time.monotonic()
        for node in self.cluster.nodes:
            if node.child.poll() is not None:
                self.history.add(Incident(self.round, f"{node.name} has exited with {node.end()}"))
                node.start()
        recover(self.cluster, self.history, self.round)
        recovered = time.monotonic()
        accounts = [name for name in self.judged_accounts() if round_of(name) == self.round]
        self.auditor.audit(accounts)
        faults = ", ".join(fault.name for fault in self.history.faults[self.round]) or "no faults"
        times = f"recovered in {recovered - ended:.0f} s, read in {time.monotonic() - recovered:.0f} s"
        findings = [finding for name in accounts for finding in Account(self.history, name).findings()]
        for node in self.cluster.nodes if findings else []:
            (node.folder / f"metrics-of-round-{self.round}").write_text(node.call("GET", "/metrics", port=ADMIN)[1])
        print(f"round {self.round}: {faults}; {times}", *findings[:10], sep="\n  ", file=sys.stderr, flush=True)

    def clients(self):
        """Yields each client's action, and the pause between calls in seconds."""
        slowdown = self.arguments.slowdown
        common = (self.cluster, self.history, self.round, slowdown)
        yield self.prober.probe_overrides, 0.1
        for region in REGIONS:
            yield HttpClient(*common, region, self.fork()).use_a_plan, 0.15 * slowdown
            yield HttpClient(*common, region, self.fork()).use_up_a_plan, 8
            yield HttpClient(*common, region, self.fork()).press_a_rate, 0.05 * slowdown
            yield HttpClient(*common, region, self.fork()).try_other_limits, 0.3 * slowdown
            for _ in range(3):
                yield HttpClient(*common, region, self.fork()).spend_money, 0.15 * slowdown
        for driver in self.drivers:
            yield LibraryClient(driver, *common, driver.region, self.fork()).use_the_library, 0.25 * slowdown
        for driver in self.lessees:
            yield LibraryClient(driver, *common, driver.region, self.fork()).use_leases, 0.2

    def play(self, deck, random):
        """Injects faults from `deck` sequentially for one round."""
        cards, end = self.cards[deck], time.monotonic() + ROUND
        # An eviction keeps every earlier window from becoming final, so it has to wait for the invoice.
        names = [name for name in self.selected(DECKS[deck]) if name != "redis_evicts" or "invoice" in self.history.bills]
        while True:
            time.sleep(random.uniform(0.5, 3))
            if not names or time.monotonic() > end:
                return
            cards += [] if cards else random.sample(names, len(names))
            try:
                Injection(self.cluster, self.history, self.receiver, self.round, random, self.watch.spared).inject(
                    cards[-1]
                )
            except Postponed:
                return
            cards.pop()

    def rare_states(self):
        reasons = Counter(call.reason for calls in self.history.operations.values() for call in calls)
        return {name: self.watch.count(metric) for name, metric in RARE_STATES.items()} | {
            "denials during a recovery": reasons["store_recovering"],
            "runs of checks under a lease": reasons["lease"],
            "threshold events": sum(map(len, self.history.events.values())),
        }

    def close(self):
        """Records the incidents that can only be detected over the whole run."""
        self.watch.sample()
        self.history.add(Note("rare states", self.rare_states(), time.monotonic()))
        texts = list(self.watch.incidents())
        if self.arguments.seconds >= VERY_LONG:
            texts += self.watch.leaks(MAX_LEVEL_GROWTH if self.arguments.memory else MAX_GROWTH)
        if self.arguments.seconds >= LONG and not self.arguments.faults:
            texts += [f"there were no {name}" for name, count in self.rare_states().items() if not count]
            if not customer_checker.count_verdicts(self.history)[customer_checker.MUST_DENY, False]:
                texts.append("no denial has shown that an exhausted eventual quota is enforced")
        if "redis_evicts" in (self.arguments.faults or ()) and not self.cluster.has_evicted:
            texts.append("the run was too short for an eviction, which has to wait for the invoice")
        for text in texts:
            self.history.add(Incident(self.round, text))


def repeat(action, pause, stop):
    while not stop.wait(pause):
        action()


def report(soak, findings):
    history = soak.history
    calls = Counter((call.call, call.result) for calls in history.operations.values() for call in calls)
    print(f"seed {soak.arguments.seed}, {soak.round} rounds, {calls.total():,} operations")
    print(f"\n{'':<40}{DONE:>10}{FAILED:>10}{UNKNOWN:>10}")
    for name in sorted({name for name, _ in calls}):
        print(f"{name:<40}" + "".join(f"{calls[name, result]:>10,}" for result in (DONE, FAILED, UNKNOWN)))
    accounts = [Account(history, name) for name in soak.judged_accounts() if kind_of(name) in BOOKED]
    possible = [len(sums) for account in accounts for sums in account.possible.values()]
    print(f"\n{len(accounts):,} accounts were read back.", end=" ")
    print(f"Of their {len(possible):,} sums by region, the record allows exactly one value for {possible.count(1):,}.")
    faults = sorted(itertools.chain(*history.faults.values()), key=lambda fault: fault.name)
    tables = {
        "faults": Counter(fault.name for fault in faults if not fault.planned),
        "routine operations": Counter(fault.name for fault in faults if fault.planned),
        "rare states": soak.rare_states(),
    }
    for title, counts in tables.items():
        print(f"\n{title}", *(f"{name:<40}{count:>10,}" for name, count in counts.items()), sep="\n")
    if memory := soak.watch.memory():
        print(f"\n{soak.watch.spared.name} after its last start: level in each third of the run")
        for name, values in memory.items():
            print(f"{name:<40}" + "".join(f"{value:>10.1f}" for value in values))
    customer_checker.report(history)
    probe_checker.report(history)
    print(f"\n{len(findings)} findings{', by violated guarantee' if findings else ''}")
    for promise, group in itertools.groupby(sorted(findings), key=lambda finding: finding.promise):
        group = list(group)
        print(f"{promise}: {len(group)}", *(f"{each.account}: {each.text}" for each in group[:5]), sep="\n  ")
    print(f"\nThe history and the logs are in {soak.arguments.folder}.")


def main():
    parser = argparse.ArgumentParser(prog="scripts/internal/soak", description=__doc__)
    parser.add_argument("seconds", type=int, nargs="?", default=LONG, help="how long to keep starting new rounds")
    parser.add_argument("seed", type=int, nargs="?", default=random.randrange(1_000_000), help="chooses the faults")
    every_fault = [*itertools.chain(*DECKS.values()), *OPERATIONS, "none"]
    parser.add_argument("--faults", nargs="+", choices=every_fault, metavar="FAULT", help=f"only some of {every_fault}")
    parser.add_argument(
        "--store-timeout", type=int, metavar="MS", help="raise the store timeout, for debug builds"
    )
    parser.add_argument("--convergence", type=int, default=90, metavar="SECONDS", help="time allowed to converge")
    parser.add_argument(
        "--slowdown", type=int, choices=range(1, 7), default=DEFAULT_SLOWDOWN, help="divides the API clients' rate"
    )
    parser.add_argument("--memory", action="store_true", help="expire accounts, and check memory instead of totals")
    parser.add_argument("--tidegate", type=Path, required=True, help="the node binary")
    for name in ("--rust-driver", "--go-driver", "--folder"):
        parser.add_argument(name, type=Path, required=True, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.seconds < 1:
        parser.error(f"{arguments.seconds} seconds are too few; give 1 or more")
    if arguments.memory and arguments.seconds < MIN_MEMORY_RUN:
        parser.error(f"{arguments.seconds} seconds are too few to judge memory; give {MIN_MEMORY_RUN} or more")
    # Clear the directory only after validation, so that a typo does not delete the previous
    # history.
    shutil.rmtree(arguments.folder, ignore_errors=True)
    arguments.folder.mkdir(parents=True)
    print(f"seed {arguments.seed}", flush=True)
    with open(arguments.folder / "history.jsonl", "w", buffering=1) as file:
        soak = Soak(arguments, History(file))
        try:
            soak.run()
        except Exception as error:
            traceback.print_exc()
            soak.history.add(Incident(soak.round, f"the soak has ended early: {error}"))
        soak.close()
        findings = verify.check(soak.history, arguments.memory)
        report(soak, findings)
    return bool(findings)


if __name__ == "__main__":
    sys.exit(main())

"""Callers whose decisions are known in advance: under an override, beside a flood, and around a region's retirement.

This module only records what happens. probe_checker.py verifies it.
"""

import json
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import HTTP, Node, SingleStore, require
from frontend import substitute
from guide import expect
from history import RETIRED_REGION, Bill, Incident, Note, Probe
from network import run
from probe_checker import BYSTANDER, DEFAULT_QUOTA, INHERITED, OVERRIDDEN, OVERRIDE_COST, RETIRED
from watch import SHED

# Seconds for an override to reach every node of a healthy cluster. Nodes poll at least once a second.
PROPAGATION = 2
OVERRIDE_ATTEMPTS = 5
FLOOD_SECONDS = 8
# A faster machine needs more connections before it sheds.
FLOOD_CONNECTIONS = (128, 256, 512, 1_024, 4_096)
# Enough to tell overload from a scheduling hiccup.
MIN_SHED_CHECKS = 500
# The window of the `inherited` policy, in seconds.
INHERITED_WINDOW = 30
# The region whose network and settings the retired one shares.
HOST_REGION = "ap"


def shed_flood_checks(node):
    # A rename appends a suffix to the policy's name.
    return sum(value for name, value in node.metrics().items() if name.startswith(SHED) and 'policy="flood' in name)


class Prober:
    def __init__(self, cluster, history, random):
        self.cluster = cluster
        self.history = history
        self.random = random
        self.round = 0
        # The quota in force for each overridden caller. A block is a quota of 0.
        self.quotas = {}

    def probe(self, node, kind, caller="probe", cost=1):
        """Sends and records a check. Returns whether it was allowed."""
        probe = Probe(self.round, kind, node.region, node.name, time.monotonic(), self.quotas.get(caller))
        body = {"attributes": {"kind": kind, "caller": caller}, "cost": cost}
        try:
            status, text = node.call("POST", "/v1/check", body)
        except OSError as error:
            probe.reason = repr(error)
        else:
            expect(status in (200, 429, 503), f"{node.name} responded to {body} with {status} {text}")
            decision = json.loads(text)
            probe.allowed = decision.get("allowed")
            probe.reason = decision.get("reason")
            probe.quota = 0 if probe.reason == "blocked" else decision.get("quota")

        self.history.add(probe)
        return bool(probe.allowed)

    def start_round(self, round):
        """Moves each of three callers to its next state: blocked, given a lower quota, or back to the default."""
        self.round = round
        lowered = self.random.randrange(1, OVERRIDE_COST)
        for index, quota in enumerate((0, lowered, DEFAULT_QUOTA)):
            caller = f"{OVERRIDDEN}-{(round + index) % 3}"
            if self.quotas.get(caller, DEFAULT_QUOTA) != DEFAULT_QUOTA:
                self.override("remove", caller)

            if quota == 0:
                self.override("set", caller, "--block")
            elif quota == lowered:
                policy = self.cluster.policy_name(OVERRIDDEN)
                self.override("set", caller, "--policy", policy, "--quota", f"rate={quota}")
            self.quotas[caller] = quota
        time.sleep(PROPAGATION)

    def override(self, action, caller, *options):
        """Retries after a 503, since a single store timeout causes one."""
        node = self.cluster.nodes[self.round % len(self.cluster.nodes)]
        for attempt in range(1, OVERRIDE_ATTEMPTS + 1):
            try:
                self.cluster.admin("override", action, f"caller={caller}", *options, node=node)
                return
            except RuntimeError as error:
                # An unconfirmed removal may have taken effect. The probes verify that.
                if attempt > 1 and action == "remove" and "404 Not Found" in str(error):
                    return
                if attempt == OVERRIDE_ATTEMPTS or "503 Service Unavailable" not in str(error):
                    raise
                self.history.add(Note("override retried", {"error": str(error)}, time.monotonic()))
                time.sleep(1)

    def probe_overrides(self):
        caller = self.random.choice(list(self.quotas))
        self.probe(self.random.choice(self.cluster.nodes), OVERRIDDEN, caller, OVERRIDE_COST)

    def flood(self, node):
        """Sends invented callers until the node sheds them, while a caller of a fail-closed policy keeps using it."""
        command = [self.cluster.program, "bench", "--json", "--url", f"http://{node.address}:{HTTP}", "--rate", "max"]
        command += ["--duration", f"{FLOOD_SECONDS}s", "--attribute", "kind=flood", "--vary", "caller=1000000000"]
        shed_before = shed_flood_checks(node)

        for connections in FLOOD_CONNECTIONS:
            with ThreadPoolExecutor(32) as pool:
                bench = pool.submit(run, *command, "--connections", connections)
                # An open loop, so that fast responses do not outnumber slow ones.
                probes = []
                while not bench.done():
                    probes.append(pool.submit(self.probe, node, BYSTANDER))
                    time.sleep(0.05)
            for probe in probes:
                probe.result()

            self.history.add(Note("flood", json.loads(bench.result()), time.monotonic()))
            if shed_flood_checks(node) >= shed_before + MIN_SHED_CHECKS:
                return
        self.history.add(Incident(self.round, f"{node.name} shed too few checks at {connections} connections"))

    def retire_region(self):
        """Adds a region, spends part of its `strict` share, and force-removes it. A survivor then spends the rest."""
        cluster = self.cluster
        store = SingleStore(cluster, HOST_REGION, RETIRED_REGION)
        node = self.start_region(store)
        require("the region is added", lambda: cluster.admin("cluster", "regions", "--add", RETIRED_REGION))
        require(f"{node.name} is ready", lambda: node.readiness()["ready"])

        # The region has a share only in windows that start after the change has taken effect.
        time.sleep(3)
        time.sleep(INHERITED_WINDOW + 1 - (time.time() + cluster.clock_offset) % INHERITED_WINDOW)
        deadline = time.monotonic() + INHERITED_WINDOW - 3
        for _ in range(3):
            self.probe(node, INHERITED)
            self.probe(node, RETIRED)

        expect(node.end(signal.SIGTERM) == 0, f"{node.name} did not stop cleanly")
        store.servers[0].end()
        require("the region is removed", lambda: cluster.admin("cluster", "regions", "--force-remove", RETIRED_REGION))

        survivor = self.random.choice(cluster.nodes)
        while time.monotonic() < deadline:
            self.probe(survivor, INHERITED)
            time.sleep(0.1)

    def start_region(self, store):
        cluster = self.cluster
        files = shutil.copytree(cluster.files / HOST_REGION, cluster.folder / RETIRED_REGION)
        run(cluster.program, "certs", "region", "--ca", cluster.files / "ca", "--region", RETIRED_REGION, "--out", files)
        (files / "redis-url").write_text(store.url)
        config = files / "node.toml"
        replacements = {"^region = .*": f'region = "{RETIRED_REGION}"', f"^{HOST_REGION} = 1": rf"\g<0>\n{RETIRED_REGION} = 1"}
        config.write_text(substitute(config.read_text(), replacements))

        node = Node(cluster, f"{RETIRED_REGION}-0", HOST_REGION)
        node.region = RETIRED_REGION
        node.install(files)
        node.start()
        return node

    def finish(self):
        """Exports the retired region's usage, which must have survived all later faults."""

        def export():
            self.history.add(Bill(RETIRED, self.cluster.export(RETIRED, "--limit", "total")))
            return True

        if self.history.probes[RETIRED]:
            require("the retired region's usage is exported", export)

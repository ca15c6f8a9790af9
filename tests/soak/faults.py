"""Soak test faults. Each is injected from outside the nodes, and reverted after a few seconds.

Network, node and store faults are drawn concurrently from three shuffled decks.
"""

import signal
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

from cluster import MAX_MEMORY, holds_within, require
from history import ENDS_NODE, EVICTS, LOSES_STORE, REGIONS, RESTARTS_STORE, Fault, Incident
from network import number_of, subnet
from watch import OVERFLOWS

# How long a flood, and each attempt at it, may take in seconds. The outbox drains between attempts, so a single one
# must be long enough to fill it.
MAX_FLOOD = 300
MAX_FLOOD_ATTEMPT = 150
# Small enough for Redis to respond within the default timeout on a busy machine.
FLOOD_BATCH = 50
# More than a fifth of the quota. A busy node would hold back smaller usage instead of queueing it.
FLOOD_COST = 3
# Fault names, by deck.
DECKS = {"network": [], "nodes": [], "stores": []}


def fault(deck):
    def register(method):
        DECKS[deck].append(method.__name__)
        return method

    return register


def between(source, destination):
    return f"ip saddr {subnet(source)} ip daddr {subnet(destination)}"


def is_connected(metrics, region):
    """Whether a node's metrics show a direct link to a region."""
    links = (series for series, value in metrics.items() if value and series.startswith("tidegate_peer_connected{"))
    return any(f'region="{region}"' in series for series in links)


class Injection:
    """One fault in one round. It strikes a random region, and a random node there."""

    def __init__(self, cluster, history, receiver, round, random, spared):
        """`spared` is an optional node that must stay up because its memory is being monitored."""
        self.cluster, self.history, self.receiver, self.random, self.spared = cluster, history, receiver, random, spared
        self.round = round
        self.node = random.choice([node for node in cluster.nodes if node is not spared])
        self.region = self.node.region
        self.others = random.sample([region for region in REGIONS if region != self.region], 2)
        self.store = cluster.stores[self.region]
        self.record = Fault(round, "", [self.region])

    def inject(self, name):
        self.record.name, self.record.begin = name.replace("_", " "), time.monotonic()
        try:
            getattr(self, name)()
        except (OSError, RuntimeError) as error:
            # The run has failed, but the remaining rounds can still be checked if the cluster recovers.
            traceback.print_exc()
            self.history.add(Incident(self.round, f"could not inject {name}: {error!r}"))

        self.record.end = time.monotonic()
        self.history.add(self.record)

    def last(self, least=1, most=8):
        time.sleep(self.random.uniform(least, most))

    def drop(self, *conditions):
        self.record.detail = "; ".join(conditions)
        with self.cluster.network.dropping(*conditions):
            self.last()

    def isolation(self):
        return [between(*pair) for other in self.others for pair in ((self.region, other), (other, self.region))]

    @fault("network")
    def cut_one_way(self):
        self.drop(between(self.region, self.others[0]))

    @fault("network")
    def cut_both_ways(self):
        self.drop(between(self.region, self.others[0]), between(self.others[0], self.region))

    @fault("network")
    def region_isolated(self):
        self.drop(*self.isolation())

    @fault("network")
    def region_isolated_and_flooded(self):
        self.record.detail = self.node.name
        require("an outbox overflows", self.flood, MAX_FLOOD)

    def flood(self):
        """Sends new callers to an isolated node until its outbox overflows. Returns whether it has."""
        # Another fault may restart the node, which has no outbox until it connects to another region. Readiness does
        # not prove that, because it also counts a sibling's links.
        child = self.node.child
        metrics = self.node.metrics()
        if not child or not all(is_connected(metrics, region) for region in self.others):
            return False

        before = metrics[OVERFLOWS]
        deadline = time.monotonic() + MAX_FLOOD_ATTEMPT
        with self.cluster.network.dropping(*self.isolation()):
            while self.node.child is child and time.monotonic() < deadline:
                for _ in range(20):
                    self.send_new_callers()
                if self.node.metrics()[OVERFLOWS] > before:
                    return True
        return False

    def send_new_callers(self):
        names = (f"{self.random.getrandbits(48):x}" for _ in range(FLOOD_BATCH))
        checks = [{"attributes": {"kind": "flood", "caller": name}, "cost": FLOOD_COST} for name in names]
        _, response = self.node.call("POST", "/v1/check/batch", {"checks": checks}, timeout=20)

        # Without its store, the node responds so fast that the flood would starve the whole machine.
        if '"degraded":true' in response:
            time.sleep(0.1)

    @fault("network")
    def node_cut_from_its_store(self):
        addresses = ", ".join(server.address for server in self.store.servers)
        # The second rule drops only replies, so Redis executes calls that the node considers
        # failed.
        self.drop(
            self.random.choice([f"iifname {self.node.name} ip daddr", f"oifname {self.node.name} ip saddr"])
            + f" {{ {addresses} }}"
        )

    @fault("network")
    def node_cut_from_its_peers(self):
        self.drop(f"iifname {self.node.name} ip protocol udp", f"oifname {self.node.name} ip protocol udp")

    @fault("network")
    def packets_lost(self):
        self.drop(f"iifname wan ip saddr {subnet(self.region)} numgen random mod 100 < {self.random.randint(5, 50)}")

    @fault("network")
    def small_mtu(self):
        # An MTU black hole: oversized packets are dropped without an ICMP error.
        self.record.regions = list(REGIONS)
        self.drop("iifname wan ip length > 1280")

    @fault("network")
    def delay_and_reordering(self):
        self.cluster.network.delays[number_of(self.region)] = self.random.uniform(0.05, 0.8)
        self.last()
        self.cluster.network.delays[number_of(self.region)] = 0

    @fault("network")
    def clock_shifted(self):
        seconds = self.random.choice([-1, 1]) * self.random.choice([2, 45, 600, 7_200])
        self.record.detail = f"{self.node.name} by {seconds} s"
        self.node.set_clock(seconds)
        self.last(4, 10)
        self.node.set_clock(0)

    @fault("network")
    def receiver_of_events_down(self):
        self.receiver.is_down = True
        self.last()
        self.receiver.is_down = False

    @fault("network")
    def policies_changed(self):
        limit = f'{{ name = "trial", quota = {self.random.randint(1, 9)}, window = "{self.random.randint(1, 9)}s" }}'
        trial = f'[[policy]]\nname = "trial"\nmatch = {{ kind = "mixed" }}\nkey = []\nshadow = true\nlimit = [{limit}]'
        self.cluster.write_policies(f"{self.cluster.policies}\n{trial}")

    @fault("network")
    def policies_broken(self):
        self.cluster.write_policies('[[policy]]\nname = "half a po')
        self.last()
        self.cluster.write_policies(self.cluster.policies)

    def restart(self, nodes, how=signal.SIGKILL, meanwhile=lambda: None):
        """Ends these nodes at once, and starts them again."""
        nodes = [node for node in nodes if node is not self.spared]
        self.record.effect = ENDS_NODE
        # Another deck may have struck their store.
        self.cluster.may_have_lost = True
        self.record.regions = sorted({*self.record.regions, *(node.region for node in nodes)})
        self.record.detail += "".join(f"{node.name} " for node in nodes)
        with ThreadPoolExecutor() as pool:
            codes = list(pool.map(lambda node: node.end(how), nodes))
        if any(code not in (0, -how) for code in codes):
            self.history.add(Incident(self.round, f"{self.record.name}: the nodes have exited with {codes}"))
        meanwhile()
        for node in nodes:
            node.start()
        # A node cannot become ready during some other faults.
        holds_within(lambda: all(node.readiness()["ready"] for node in nodes), 10)

    @fault("nodes")
    def node_killed(self):
        self.restart([self.node], meanwhile=lambda: self.last(0, 3))

    @fault("nodes")
    def node_paused(self):
        self.record.detail = self.node.name
        self.node.child.send_signal(signal.SIGSTOP)
        self.last()
        self.node.child.send_signal(signal.SIGCONT)

    @fault("nodes")
    def address_changed(self):
        how = self.random.choice([signal.SIGKILL, signal.SIGINT])
        self.restart([self.node], how, lambda: self.cluster.network.move(self.node.name, self.region))

    @fault("nodes")
    def region_killed(self):
        self.restart(self.cluster.nodes_in(self.region))

    @fault("nodes")
    def all_nodes_restarted(self):
        if self.spared:
            self.record.name = "all nodes but one restarted"
        self.restart(self.cluster.nodes, self.random.choice([signal.SIGKILL, signal.SIGINT]))

    @fault("nodes")
    def rolling_restart(self):
        for nodes in (self.cluster.nodes[::2], self.cluster.nodes[1::2]):
            self.restart(nodes, signal.SIGTERM)

    def strike_primary(self, region):
        """Returns a primary of a region, once its store has recovered from the last fault."""
        self.record.regions, self.store = [region], self.cluster.stores[region]
        require(f"the store in {region} is healthy", self.store.is_whole)
        server = self.random.choice(self.store.primaries())
        self.record.detail = server.name
        return server

    def may_lose(self, region, effect):
        """Records the effect. Allows one data loss per round, so that some region always has the counts."""
        if any(fault.effect in (LOSES_STORE, EVICTS) for fault in self.history.faults[self.round]):
            raise Postponed
        self.record.effect = effect
        self.cluster.may_have_lost = True
        return self.strike_primary(region)

    @fault("stores")
    def redis_paused(self):
        server = self.strike_primary(self.region)
        server.child.send_signal(signal.SIGSTOP)
        # A longer pause would make the sentinel promote a replica.
        self.last(0.1, 0.8 if self.region == "eu" else 4)
        server.child.send_signal(signal.SIGCONT)

    @fault("stores")
    def redis_killed(self):
        """Loses no data, thanks to the append-only file."""
        server = self.strike_primary(self.random.choice(["us", "ap"]))
        self.record.effect = RESTARTS_STORE
        server.end()
        self.last(0, 3)
        server.start()

    @fault("stores")
    def redis_full(self):
        server = self.strike_primary(self.region)
        server.call("config", "set", "maxmemory", 1)
        self.last()
        server.call("config", "set", "maxmemory", MAX_MEMORY)

    @fault("stores")
    def redis_wiped(self):
        self.may_lose(self.region, LOSES_STORE).call("flushall")

    @fault("stores")
    def redis_evicts(self):
        server = self.may_lose(self.region, EVICTS)
        self.cluster.has_evicted = True
        server.call("config", "set", "maxmemory-policy", "allkeys-random")
        evicted, used = server.info("evicted_keys"), int(server.info("used_memory"))
        for percent in range(95, 0, -5):
            server.call("config", "set", "maxmemory", used * percent // 100)
            if holds_within(lambda: server.info("evicted_keys") != evicted, 0.5):
                break
        else:
            raise RuntimeError(f"{server.name} evicts nothing")
        self.last()
        server.call("config", "set", "maxmemory", MAX_MEMORY)
        server.call("config", "set", "maxmemory-policy", "noeviction")

    def demote(self, old):
        # Retry, because Redis rejects this while loading data, including when Sentinel demoted it
        # first.
        require(f"{old.name} is a replica", lambda: old.call("replicaof", self.store.primaries()[0].address, 6379))
        old.call("config", "rewrite")

    @fault("stores")
    def failover_after_a_kill(self):
        old = self.may_lose("eu", LOSES_STORE)
        replicas = ", ".join(server.address for server in self.store.servers)
        # The replicas lag behind.
        with self.cluster.network.dropping(f"iifname {old.name} ip daddr {{ {replicas} }}"):
            self.last(0, 2)
            old.end()
            require("a replica is promoted", lambda: self.store.primaries() != [old])
        old.start()
        self.demote(old)

    @fault("stores")
    def failover_with_two_primaries(self):
        """Split brain: the old primary stays up and reachable by the nodes."""
        self.record.two_primaries = True
        old = self.may_lose("eu", LOSES_STORE)
        rest = ", ".join(server.address for server in (*self.store.servers, self.store.sentinel))
        with self.cluster.network.dropping(f"iifname {old.name} ip daddr {{ {rest} }}"):
            require("a replica is promoted", lambda: self.store.primaries() != [old])
            self.last(0, 4)
        self.demote(old)


class Postponed(Exception):
    """The fault must wait for a later round."""

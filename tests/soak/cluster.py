"""The soak test cluster: three regions of two nodes, each with a different Redis topology.

Nodes have the default settings, and `--enable-faults` is off.
"""

import base64
import http.client
import json
import os
import secrets
import select
import signal
import subprocess
import threading
import time

from history import REGIONS
from network import ROUTER, run

HTTP, GRPC, ADMIN, RECEIVER = 8080, 8081, 9090, 3000
TOKEN = secrets.token_hex(16)
# Client request timeout, in seconds.
TIMEOUT = 3
# The documented maximum shutdown time: `listen.drain` plus 15 s.
MAX_STOP = 20
# With `no`, Redis writes before replying, so the data survives a kill. With `everysec`, it may
# defer the write.
APPEND_ONLY = "appendonly yes\nappendfsync no"


class NotSent(OSError):
    """The node has not accepted the connection, so the request has had no effect."""


def wait_until(condition, seconds):
    """Waits until the condition holds, and returns whether it did in time. An error counts as not yet."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if condition():
                return True
        except (OSError, RuntimeError):
            pass
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)


def require(what, condition, seconds=60):
    if not wait_until(condition, seconds):
        raise TimeoutError(f"timed out after {seconds} s waiting until {what}")


class Process:
    """A program on a host of its own. Its output goes to `<name>.log`."""

    def __init__(self, cluster, name, region):
        self.name, self.region = name, region
        self.address = cluster.network.add_host(name, region)
        self.folder = cluster.folder / name
        self.folder.mkdir()
        self.log = cluster.folder / f"{name}.log"
        self.command, self.child = [], None

    def start(self):
        with open(self.log, "a") as log:
            command = ["ip", "netns", "exec", self.name, *map(str, self.command)]
            self.child = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log)

    def end(self, how=signal.SIGKILL):
        child, self.child = self.child, None
        child.send_signal(how)
        try:
            return child.wait(MAX_STOP)
        except subprocess.TimeoutExpired:
            child.kill()
            return child.wait()


class Redis(Process):
    def __init__(self, cluster, name, region, settings, *options):
        super().__init__(cluster, name, region)
        (self.folder / "redis.conf").write_text(f"protected-mode no\nsave ''\n{settings}\n")
        self.command = ["redis-server", "./redis.conf", *options]
        self.start()

    def start(self):
        super().start()
        require(f"{self.name} answers", lambda: "redis_version" in self.call("info", "server"))

    def call(self, *words):
        return run("redis-cli", "-e", "-h", self.address, *words)

    def info(self, name):
        return next((line.split(":")[1] for line in self.call("info").split() if line.startswith(f"{name}:")), None)


class SingleStore:
    """One Redis with an append-only file."""

    def __init__(self, cluster, region):
        self.servers = [Redis(cluster, f"{region}-redis", region, APPEND_ONLY)]
        self.url = f"redis://{self.servers[0].address}:6379"

    def primaries(self):
        return self.servers

    def is_whole(self):
        return all(server.info("loading") == "0" for server in self.servers)


class ClusterStore(SingleStore):
    """A Redis Cluster of three primaries with append-only files."""

    def __init__(self, cluster, region):
        settings = APPEND_ONLY + "\ncluster-enabled yes\ncluster-node-timeout 5000\ncluster-require-full-coverage no"
        self.servers = [Redis(cluster, f"{region}-redis-{number}", region, settings) for number in range(3)]
        addresses = [f"{server.address}:6379" for server in self.servers]
        run("redis-cli", "--cluster", "create", *addresses, "--cluster-yes")
        self.url = f"redis-cluster://{','.join(addresses)}"

    def is_whole(self):
        return all("cluster_state:ok" in server.call("cluster", "info") for server in self.servers)


class SentinelStore:
    """A primary, two replicas and a sentinel. Nothing is on disk."""

    def __init__(self, cluster, region):
        settings = "min-replicas-to-write 1\nmin-replicas-max-lag 5\nrepl-diskless-sync-delay 0"
        self.servers = [Redis(cluster, f"{region}-redis-{number}", region, settings) for number in range(3)]
        first = self.servers[0].address
        for replica in self.servers[1:]:
            replica.call("replicaof", first, 6379)
        watch = f"port 6379\nsentinel monitor main {first} 6379 1\nsentinel down-after-milliseconds main 2000\n"
        require("the replicas are connected", lambda: self.servers[0].info("connected_slaves") == "2")
        self.sentinel = Redis(
            cluster, f"{region}-sentinel", region, watch + "sentinel failover-timeout main 4000", "--sentinel"
        )
        self.url = f"redis-sentinel://{self.sentinel.address}:6379/main/0"

    def primaries(self):
        address = self.sentinel.call("sentinel", "get-master-addr-by-name", "main").split()[0]
        return [server for server in self.servers if server.address == address]

    def is_whole(self):
        return self.primaries()[0].call("info", "replication").count("state=online") == 2


class Node(Process):
    def __init__(self, cluster, name, region):
        super().__init__(cluster, name, region)
        cluster.network.move(name, region)
        self._connections = threading.local()
        self.set_clock(0)
        run(
            cluster.program,
            "certs",
            "node",
            "--ca",
            cluster.folder / "ca",
            "--region",
            region,
            "--node",
            name,
            "--out",
            self.folder,
        )
        (self.folder / "node.toml").write_text(cluster.settings(self))
        clock = {
            "LD_PRELOAD": os.environ["LIBFAKETIME"],
            "FAKETIME_TIMESTAMP_FILE": self.folder / "clock",
            "FAKETIME_CACHE_DURATION": 1,
            "DONT_FAKE_MONOTONIC": 1,
            # Otherwise timed waits return at once, and the allocator's thread spins.
            "FAKETIME_FORCE_MONOTONIC_FIX": 0,
        }
        variables = [f"{name}={value}" for name, value in clock.items()]
        self.command = ["env", *variables, cluster.program, "serve", "--config", "node.toml"]

    def set_clock(self, seconds):
        """Shifts the node's wall clock, within a second."""
        replace(self.folder / "clock", f"{seconds:+d}\n")

    def call(self, method, path, body=None, key=None, port=HTTP, timeout=TIMEOUT):
        """Returns the response's status and body. Raises `NotSent` or another `OSError` if there is no response."""
        connections = vars(self._connections)
        connection = connections.pop(port, None)
        # An idle connection is readable only if the node has closed it.
        if not connection or not connection.sock or select.select([connection.sock], [], [], 0)[0]:
            connection = http.client.HTTPConnection(self.address, port, timeout=TIMEOUT)
            try:
                connection.connect()
            except OSError as error:
                raise NotSent from error
        connection.sock.settimeout(timeout)
        headers = {"Authorization": f"Bearer {TOKEN}"} | ({"Idempotency-Key": key} if key else {})
        try:
            connection.request(method, path, body and json.dumps(body).encode(), headers)
            answer = connection.getresponse()
            text = answer.read().decode()
        except http.client.HTTPException as error:
            raise ConnectionError from error
        connections[port] = connection
        return answer.status, text

    def readiness(self):
        return json.loads(self.call("GET", "/readyz", port=ADMIN)[1])

    def metrics(self):
        """The value of each series."""
        lines = self.call("GET", "/metrics", port=ADMIN)[1].splitlines()
        return {series: float(value) for series, _, value in (line.rpartition(" ") for line in lines if line[0] != "#")}


def replace(path, text):
    """Replaces a file atomically."""
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").rename(path)


class Cluster:
    """All nodes and stores. The region `us` reads its policies from etcd, and the others from a file."""

    def __init__(self, program, folder, network, policies, store_timeout=None):
        self.program, self.folder, self.network = program, folder, network
        self.policies, self.store_timeout = policies, store_timeout
        self.event_secret = secrets.token_bytes(32)
        (folder / "notify-secret").write_text("whsec_" + base64.b64encode(self.event_secret).decode())
        (folder / "token").write_text(TOKEN)
        (folder / "secret").write_text(secrets.token_hex(16))
        run(program, "certs", "ca", "--out", folder / "ca")
        self.stores = {"eu": SentinelStore(self, "eu"), "us": SingleStore(self, "us"), "ap": ClusterStore(self, "ap")}
        self.etcd = Process(self, "us-etcd", "us")
        url = f"http://{self.etcd.address}:2379"
        self.etcd.command = ["etcd", "--listen-client-urls", url, "--advertise-client-urls", url]
        self.etcd.start()
        require("etcd takes the policies", lambda: self.write_policies(policies) or True)
        require("the stores are healthy", lambda: all(store.is_whole() for store in self.stores.values()))
        self.nodes = [Node(self, f"{region}-{number}", region) for region in REGIONS for number in range(2)]
        for node in self.nodes:
            node.start()

    def nodes_in(self, region):
        return [node for node in self.nodes if node.region == region]

    def write_policies(self, text):
        run("etcdctl", "--endpoints", f"{self.etcd.address}:2379", "put", "/soak/policies", script=text)
        replace(self.folder / "policies.toml", text)

    def settings(self, node):
        source = f"etcd://{self.etcd.address}:2379/soak/" if node.region == "us" else "file:../policies.toml"
        seeds = [f"{region}-{number}:7946" for region in REGIONS for number in range(2)]
        patience = self.store_timeout
        return f"""
            region = "{node.region}"
            policies = {{ source = "{source}", canary = {{ step_duration = "1s", max_denied_increase = "100%" }} }}
            notify = {{ url = "http://{ROUTER}:{RECEIVER}/", secret_file = "../notify-secret" }}
            [listen]
            http = "0.0.0.0:{HTTP}"
            grpc = "0.0.0.0:{GRPC}"
            admin = "0.0.0.0:{ADMIN}"
            token_file = "../token"
            admin_token_file = "../token"
            {f'deadline = "{2 * patience}ms"' if patience else ""}
            [store]
            kind = "redis"
            url = "{self.stores[node.region].url}"
            # With the default of an hour, Redis would grow for the whole soak.
            idempotency_ttl = "3m"
            {f'timeout = "{patience}ms"' if patience else ""}
            {'breaker.p95 = "off"' if patience else ""}
            [cluster]
            listen = "0.0.0.0:7946"
            advertise = "{node.name}:7946"
            seeds = {json.dumps(seeds)}
            regions = {{ eu = 1, us = 1, ap = 1 }}
            ca = "../ca/ca.pem"
            cert = "node.pem"
            key = "node.key"
            secret_file = "../secret"
        """

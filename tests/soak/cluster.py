"""The soak test cluster: three regions of two nodes, each with a different Redis topology.

The deployment has the files from `tidegate setup`, and its own CA so that certificates can be rotated. Nodes have the
default timeouts, and `--enable-faults` is off.
"""

import base64
import http.client
import json
import os
import re
import secrets
import select
import shutil
import signal
import subprocess
import threading
import tomllib

from guide import REDIS_PASSWORD
from history import REGIONS
from network import ROUTER, run
from testbed import issue_certificate, wait_until

HTTP, GRPC, ADMIN, RECEIVER = 8080, 8081, 9090, 3000
# Client request timeout, in seconds.
TIMEOUT = 3
# The documented maximum shutdown time: `listen.drain` plus 15 s.
MAX_STOP = 20
MAX_MEMORY = "2gb"
REDIS_SETTINGS = f"""
requirepass {REDIS_PASSWORD}
maxmemory {MAX_MEMORY}
maxmemory-policy noeviction
save ""
appendonly yes
# With `everysec`, Redis may reply before it writes, and the checker could not require that a kill loses nothing.
appendfsync no
repl-diskless-sync-delay 0
"""
FAKETIME_SETTINGS = {
    "DONT_FAKE_MONOTONIC": 1,
    # Otherwise timed waits return at once, and the allocator's thread spins.
    "FAKETIME_FORCE_MONOTONIC_FIX": 0,
}


class NotSent(OSError):
    """The node has not accepted the connection, so the request has had no effect."""


def require(what, condition, seconds=60):
    """Waits until the condition holds. An error counts as not yet."""
    wait_until(what, condition, seconds, interval=0.2, retry_on=(OSError, RuntimeError))


def holds_within(condition, seconds):
    try:
        require("the condition holds", condition, seconds)
    except TimeoutError:
        return False
    return True


class Process:
    """A program on a host of its own. Its output goes to `<name>.log`."""

    def __init__(self, cluster, name, region):
        self.name, self.region = name, region
        self.address = cluster.network.add_host(name, region)
        self.folder = cluster.folder / name
        self.folder.mkdir()
        self.log = cluster.folder / f"{name}.log"
        self.command, self.child = [], None
        self.environment = {}

    def start(self):
        with open(self.log, "a") as log:
            variables = [f"{name}={value}" for name, value in self.environment.items()]
            command = ["ip", "netns", "exec", self.name, "env", *variables, *map(str, self.command)]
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
    credentials = ("-a", REDIS_PASSWORD, "--no-auth-warning")

    def __init__(self, cluster, name, region, settings=REDIS_SETTINGS, *options):
        super().__init__(cluster, name, region)
        (self.folder / "redis.conf").write_text(f"{settings}\n")
        self.command = ["redis-server", "./redis.conf", *options]
        # The thread-safe variant's locking would triple Redis' CPU time, and a fixed offset does not need it.
        libfaketime = os.environ["LIBFAKETIME"].replace("libfaketimeMT", "libfaketime")
        self.environment |= {
            # Use libc's allocator: jemalloc reads the clock while libfaketime initializes, which deadlocks.
            "LD_PRELOAD": f"{libfaketime} libc.so.6",
            "FAKETIME": f"{cluster.clock_offset:+d}",
            "FAKETIME_CACHE_DURATION": 1_000_000,
            **FAKETIME_SETTINGS,
        }
        self.start()

    def start(self):
        super().start()
        require(f"{self.name} answers", lambda: "redis_version" in self.call("info", "server"))

    def call(self, *words):
        return run("redis-cli", "-e", "-h", self.address, *self.credentials, *words)

    def info(self, name):
        return next((line.split(":")[1] for line in self.call("info").split() if line.startswith(f"{name}:")), None)


class Sentinel(Redis):
    credentials = ()

    def __init__(self, cluster, region, primary):
        settings = f"""
            port 6379
            protected-mode no
            sentinel monitor main {primary.address} 6379 1
            sentinel auth-pass main {REDIS_PASSWORD}
            sentinel down-after-milliseconds main 2000
            sentinel failover-timeout main 4000
        """
        super().__init__(cluster, f"{region}-sentinel", region, settings, "--sentinel")


class SingleStore:
    """One Redis with an append-only file."""

    def __init__(self, cluster, region, name=None):
        self.servers = [Redis(cluster, f"{name or region}-redis", region)]
        self.url = f"redis://:{REDIS_PASSWORD}@{self.servers[0].address}:6379"

    def primaries(self):
        return self.servers

    def processes(self):
        return self.servers

    def is_whole(self):
        return all(server.info("loading") == "0" for server in self.servers)


class ClusterStore(SingleStore):
    """A Redis Cluster of three primaries with append-only files."""

    def __init__(self, cluster, region):
        settings = REDIS_SETTINGS + "cluster-enabled yes\ncluster-node-timeout 5000\ncluster-require-full-coverage no"
        self.servers = [Redis(cluster, f"{region}-redis-{number}", region, settings) for number in range(3)]
        addresses = [f"{server.address}:6379" for server in self.servers]
        run("redis-cli", *Redis.credentials, "--cluster", "create", *addresses, "--cluster-yes")
        self.url = f"redis-cluster://:{REDIS_PASSWORD}@{','.join(addresses)}"

    def is_whole(self):
        return all("cluster_state:ok" in server.call("cluster", "info") for server in self.servers)


class SentinelStore:
    """A primary and two replicas with append-only files, and a sentinel."""

    def __init__(self, cluster, region):
        settings = f"{REDIS_SETTINGS}masterauth {REDIS_PASSWORD}"
        self.servers = [Redis(cluster, f"{region}-redis-{number}", region, settings) for number in range(3)]
        first = self.servers[0].address
        for replica in self.servers[1:]:
            replica.call("replicaof", first, 6379)
            replica.call("config", "rewrite")
        require("the replicas are connected", lambda: self.servers[0].info("connected_slaves") == "2")
        self.sentinel = Sentinel(cluster, region, self.servers[0])
        self.url = f"redis-sentinel://:{REDIS_PASSWORD}@{self.sentinel.address}:6379/main/0"

    def primaries(self):
        address = self.sentinel.call("sentinel", "get-master-addr-by-name", "main").split()[0]
        return [server for server in self.servers if server.address == address]

    def processes(self):
        """Returns the processes in starting order."""
        return [*self.servers, self.sentinel]

    def is_whole(self):
        return self.primaries()[0].call("info", "replication").count("state=online") == 2


class Node(Process):
    def __init__(self, cluster, name, region):
        super().__init__(cluster, name, region)
        cluster.network.move(name, region)
        self.cluster = cluster
        self._connections = threading.local()
        self.set_clock(0)
        self.install(cluster.files / region)
        self.environment["HOSTNAME"] = name
        self.environment |= {
            "LD_PRELOAD": os.environ["LIBFAKETIME"],
            "FAKETIME_TIMESTAMP_FILE": self.folder / "clock",
            "FAKETIME_CACHE_DURATION": 1,
            **FAKETIME_SETTINGS,
        }
        self.command = [cluster.program, "serve", "--config", "node.toml"]

    def install(self, directory):
        """Copies the changed files like `rsync --checksum --delay-updates`."""
        changed = []
        for source in directory.iterdir():
            target = self.folder / source.name
            if not target.exists() or target.read_bytes() != source.read_bytes():
                shutil.copy(source, f"{target}.incoming")
                changed.append(target)
        for target in changed:
            os.replace(f"{target}.incoming", target)

    def set_clock(self, seconds):
        """Shifts the node's wall clock, within a second."""
        replace(self.folder / "clock", f"{self.cluster.clock_offset + seconds:+d}\n")

    def call(self, method, path, body=None, key=None, port=HTTP, timeout=TIMEOUT, token=None):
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
        token = token or (self.cluster.admin_token if port == ADMIN else self.cluster.service_token)
        headers = {"Authorization": f"Bearer {token}"} | ({"Idempotency-Key": key} if key else {})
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

    def __init__(self, program, folder, network, policies, store_timeout=None, clock_offset=0):
        self.program, self.folder, self.network = program, folder, network
        self.store_timeout = store_timeout
        # Seconds added to the wall clock of every node and Redis server.
        self.clock_offset = clock_offset
        self.has_evicted = False
        # After a known loss, exports fail unless they allow it. Until one is possible, they must succeed without that.
        self.may_have_lost = False
        # The output of `tidegate setup`.
        self.files = folder / "cluster"
        self.event_secret = secrets.token_bytes(32)
        (folder / "notify-secret").write_text("whsec_" + base64.b64encode(self.event_secret).decode())

        self.stores = {"eu": SentinelStore(self, "eu"), "us": SingleStore(self, "us"), "ap": ClusterStore(self, "ap")}
        self.etcd = Process(self, "us-etcd", "us")
        url = f"http://{self.etcd.address}:2379"
        self.etcd.command = ["etcd", "--listen-client-urls", url, "--advertise-client-urls", url]
        self.etcd.start()
        require("the stores are healthy", lambda: all(store.is_whole() for store in self.stores.values()))

        self.set_up(policies)
        self.policies = (self.files / "policies.toml").read_text()
        self.admin_token = self.read_token("admin-token")
        self.service_token = self.read_token("service-token")
        require("etcd accepts the policies", lambda: self.write_to_etcd(self.policies))

        self.nodes = [Node(self, f"{region}-{number}", region) for region in REGIONS for number in range(2)]
        for node in self.nodes:
            node.start()

    def nodes_in(self, region):
        return [node for node in self.nodes if node.region == region]

    def admin(self, *arguments, node=None):
        """Runs an admin command, and returns its output."""
        url = f"http://{(node or self.nodes[0]).address}:{ADMIN}"
        return run(self.program, *arguments, "--url", url, "--token-file", self.files / "admin-token")

    def export(self, policy, *arguments):
        """Exports a policy's usage, and returns the rows."""
        flags = ["--allow-evictions"] if self.may_have_lost else []
        text = self.admin("export", "--policy", self.policy_name(policy), *arguments, *flags)
        return [json.loads(line) for line in text.splitlines()]

    def read_token(self, name):
        return (self.files / name).read_text().strip()

    def policy_name(self, original):
        """Returns a policy's name after any renames."""
        policies = tomllib.loads(self.policies)["policy"]
        return next((policy["name"] for policy in policies if policy.get("id") == original), original)

    def write_policies(self, text):
        self.write_to_etcd(text)
        regional = [self.files / region for region in REGIONS]
        for directory in (self.files, *regional, *(node.folder for node in self.nodes)):
            replace(directory / "policies.toml", text)

    def write_to_etcd(self, text):
        return run("etcdctl", "--endpoints", f"{self.etcd.address}:2379", "put", "/soak/policies", input=text)

    def set_up(self, policies):
        source = self.folder / "policies.toml"
        source.write_text(policies)
        options = ["--out", self.files, "--policies", source, "--redis", "redis://redis.{region}.internal:6379"]
        regions = [f"{region}={region}-0,{region}-1" for region in REGIONS]
        run(self.program, "setup", *options, "--gateway", f"nginx={ROUTER}/32", *regions)

        for region in REGIONS:
            issue_certificate(self.program, self.files, region)
            shutil.copy(self.files / "ca/ca.pem", self.files / region)
            (self.files / region / "redis-url").write_text(self.stores[region].url)
            config = self.files / region / "node.toml"
            config.write_text(self.customize(config.read_text(), region))

    def customize(self, config, region):
        """Enables the optional features under test in a generated node.toml."""
        # The drivers, the front ends and the flood send no check token.
        config = re.sub(r"(?m)^(check_token_file|policies) = .*\n", "", config)
        # By default a node is named after its address. After a crash and an address change, `tidegate status` would
        # report the old name as missing for 20 minutes.
        config = 'node = "${HOSTNAME}"\n' + config
        additions = {
            "cluster": ['ca = "ca.pem"', 'cert = "node.pem"', 'key = "node.key"'],
            "listen": [f'grpc = "0.0.0.0:{GRPC}"', "trusted_network = true"],
            # With the default of an hour, Redis would grow for the whole soak.
            "store": ['idempotency_ttl = "3m"'],
        }
        if self.store_timeout:
            additions["listen"].append(f'deadline = "{2 * self.store_timeout}ms"')
            additions["store"] += [f'timeout = "{self.store_timeout}ms"', 'breaker.p95 = "off"']
        for table, lines in additions.items():
            config = config.replace(f"[{table}]", "\n".join([f"[{table}]", *lines]))

        source = f"etcd://{self.etcd.address}:2379/soak/" if region == "us" else "file:policies.toml"
        return f"""{config}
            [policies]
            source = "{source}"
            canary = {{ step_duration = "1s", max_denied_increase = "100%" }}

            [notify]
            url = "http://{ROUTER}:{RECEIVER}/"
            secret_file = "../notify-secret"
        """

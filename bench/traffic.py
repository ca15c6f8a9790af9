"""The workload of the full-size benchmark, its load generator, and the central limiter that it is compared with.

Callers are numbered by popularity, starting with the busiest.
"""

import math
import random
import select
import socket
import time
from collections import Counter, defaultdict, deque
from dataclasses import dataclass

REGIONS = 3
MULTI_REGION_EVERY = 20
# Flattens the head of the Zipf distribution. Otherwise a few callers' cheap denials would dominate the traffic.
ZIPF_OFFSET = 20
RESPONSE_TIMEOUT = 30
CHECK = b'{"attributes":{"api_key":"caller-%d"}}'
SERVICE_TOKEN = "cd" * 16
POST = (
    f"POST %s HTTP/1.1\r\nHost: node\r\nAuthorization: Bearer {SERVICE_TOKEN}\r\n"
    "Content-Type: application/json\r\nContent-Length: %d\r\n\r\n%s"
).encode()
DEGRADED = b'"degraded":true'


def home_region(caller):
    return caller % REGIONS


def is_multi_region(caller):
    return caller % MULTI_REGION_EVERY == MULTI_REGION_EVERY // 2


class Population:
    """Callers whose traffic is proportional to 1 / (rank + ZIPF_OFFSET)."""

    def __init__(self, size):
        self.span = 1 + size / ZIPF_OFFSET
        self.random = random.Random(1)

    def traffic_share(self, caller):
        return math.log(1 + 1 / (caller + ZIPF_OFFSET), self.span)

    def draw(self):
        """Returns a random caller and the region that receives its check."""
        caller = int(ZIPF_OFFSET * self.span ** self.random.random()) - ZIPF_OFFSET
        return caller, self.random.randrange(REGIONS) if is_multi_region(caller) else home_region(caller)


class Connections:
    """HTTP/1.1 connections to each region's node, with at most one request in flight on each."""

    def __init__(self, nodes, per_node):
        self.poller = select.epoll()
        self.idle = [deque(self.connect(node) for _ in range(per_node)) for node in nodes]
        self.in_flight = {}
        self.last_activity = time.monotonic()

    def connect(self, node):
        connection = socket.create_connection(("127.0.0.1", node.port))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.poller.register(connection, select.EPOLLIN)
        return connection

    def send(self, region, path, body, tag=None):
        # Taking turns keeps the node from closing connections as idle.
        connection = self.idle[region].popleft()
        connection.sendall(POST % (path, len(body), body))
        self.in_flight[connection.fileno()] = (connection, region, tag, bytearray())
        self.last_activity = time.monotonic()

    def responses(self, timeout):
        """Waits up to `timeout` seconds, and yields each complete response with its request's tag."""
        if self.in_flight and time.monotonic() - self.last_activity > RESPONSE_TIMEOUT:
            raise SystemExit(f"a node has not responded for {RESPONSE_TIMEOUT} s")

        for descriptor, _ in self.poller.poll(timeout):
            if descriptor not in self.in_flight:
                raise SystemExit("a node closed an idle connection")
            connection, region, tag, response = self.in_flight[descriptor]
            if not (data := connection.recv(100_000)):
                raise SystemExit("a node closed a connection before responding")

            response += data
            if is_complete(response):
                if response[9:12] not in (b"200", b"429"):
                    raise SystemExit(f"a request failed: {response[:600].decode()}")
                del self.in_flight[descriptor]
                self.idle[region].append(connection)
                yield tag, response

    def close(self):
        self.poller.close()
        for connections in self.idle:
            for connection in connections:
                connection.close()


def is_complete(response):
    head_end = response.find(b"\r\n\r\n")
    if head_end < 0:
        return False
    start = response.index(b"content-length:", 0, head_end) + len(b"content-length:")
    return len(response) >= head_end + 4 + int(response[start : response.index(b"\r", start)])


@dataclass(slots=True)
class Check:
    caller: int
    sent_at: float
    allowed: bool = False
    degraded: bool = False


def collect(connections, timeout):
    for check, response in connections.responses(timeout):
        check.allowed = response[9:12] == b"200"
        check.degraded = DEGRADED in response


def send_paced(connections, population, rate, seconds):
    """Sends single checks in an open loop, and returns them. A check that finds no idle connection is not sent."""
    checks = []
    start = time.monotonic()
    for index in range(rate * seconds):
        while time.monotonic() < start + index / rate:
            # Sleeping takes less CPU from the servers than waking up for each response.
            time.sleep(0.001)
            collect(connections, 0)

        caller, region = population.draw()
        if not connections.idle[region]:
            collect(connections, 0)
        if connections.idle[region]:
            checks.append(Check(caller, time.time()))
            connections.send(region, b"/v1/check", CHECK % caller, checks[-1])

    while connections.in_flight:
        collect(connections, 0.1)
    return checks


class CentralLimiter:
    """Sliding windows over a single count. `limits` are pairs of a quota and a window in seconds."""

    def __init__(self, limits):
        self.limits = limits
        self.usage = defaultdict(Counter)

    def charge(self, caller, now, cost=1):
        for _, window in self.limits:
            self.usage[window, now // window][caller] += cost

    def check(self, caller, now):
        for quota, window in self.limits:
            index, elapsed = divmod(now, window)
            previous = math.ceil(self.usage[window, index - 1][caller] * (1 - elapsed / window))
            if previous + self.usage[window, index][caller] >= quota:
                return False

        self.charge(caller, now)
        return True

    def compare(self, checks):
        """Replays checks, and yields rows of errors. One caller's excess does not offset another's shortfall."""
        actual = Counter(check.caller for check in checks if check.allowed)
        expected = Counter(check.caller for check in checks if self.check(check.caller, check.sent_at))
        sent = Counter(check.caller for check in checks)
        limited = [caller for caller, count in sent.items() if min(actual[caller], expected[caller]) < count]
        groups = {
            "all callers": sent,
            "callers at a limit": limited,
            "multi-region callers at a limit": list(filter(is_multi_region, limited)),
        }

        for name, callers in groups.items():
            total = sum(expected[caller] for caller in callers)
            over = sum(max(0, actual[caller] - expected[caller]) for caller in callers)
            under = sum(max(0, expected[caller] - actual[caller]) for caller in callers)
            error = f"+{over / max(total, 1):.3%} / -{under / max(total, 1):.3%} of {total:,}"
            yield f"admissions against a central count, {name}", error

"""Requests through the gateways, without retries, and the totals that the cluster must bill."""

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException, HTTPResponse

from testbed import wait_until

INTERVAL_SECONDS = 0.1
# The customer directory gives the key `plan-7` to the customer `plan-7`, and `prepaid-7` to the account `prepaid-7`.
POLICIES = ["plan", "prepaid"]


def get(address: str, port: int, path: str, headers: dict[str, str]) -> tuple[HTTPResponse, str]:
    with closing(HTTPConnection(address, port, timeout=30)) as connection:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response, response.read().decode()


class Load:
    def __init__(self) -> None:
        # The region of each gateway's address.
        self.gateways: dict[str, str] = {}
        self.served: Counter[str] = Counter()
        self.sent: Counter[str] = Counter()
        self.lock = threading.Lock()
        self.procedure = 0
        self.is_partitioned = False
        self.begin(None)

    def begin(self, outage_region: str | None) -> None:
        """Starts a procedure, during which `strict` limits may deny in one region."""
        self.procedure += 1
        self.outage_region = outage_region
        self.outcomes: Counter[str] = Counter()
        self.failures: list[str] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        stop = threading.Event()
        threads = [threading.Thread(target=self.generate, args=(gateway, stop)) for gateway in self.gateways]
        for thread in threads:
            thread.start()
        try:
            self.wait_for_traffic()
            yield
            self.wait_for_traffic()
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    def wait_for_traffic(self) -> None:
        before = self.sent.copy()
        wait_until("traffic flows", lambda: all(self.sent[gateway] > before[gateway] + 10 for gateway in self.gateways), 60)

    def generate(self, gateway: str, stop: threading.Event) -> None:
        while not stop.wait(INTERVAL_SECONDS):
            sequence = self.sent[gateway]
            # Most callers are active in only one procedure, so later checks cannot repair usage lost afterwards.
            self.send(gateway, f"{POLICIES[sequence % 3 % 2]}-{'regular' if sequence % 5 < 2 else self.procedure}")

    def send(self, gateway: str, key: str) -> None:
        try:
            response, body = get(gateway, 80, "/", {"X-API-Key": key})
            status = response.status
            # nginx fails open, so a 200 alone does not show that a node has decided.
            is_checked = response.getheader("RateLimit") is not None
        except (OSError, HTTPException) as error:
            status, body, is_checked = 0, repr(error), False

        may_deny = key.startswith("prepaid") and (self.is_partitioned or self.gateways[gateway] == self.outage_region)
        with self.lock:
            self.sent[gateway] += 1
            if status == 200:
                self.served[key] += 1
            if status == 200 and is_checked:
                self.outcomes["served"] += 1
            elif status in (429, 503) and may_deny:
                self.outcomes["denied"] += 1
            else:
                self.outcomes["failed"] += 1
                self.failures.append(f"{key} at {gateway}: {status} {'unchecked' if status == 200 else body[:300]}")

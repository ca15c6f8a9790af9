"""The legitimate callers whose experience `overload.py` records during a flood."""

import itertools
import json
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException

from overload_load import METERED_QUOTA, wait_until

# A thread's period is a check's deadline, so that slow responses do not thin out the samples.
THREADS_PER_PROBE = 2
PERIOD_SECONDS = 0.1
REPLICATION_SECONDS = 2
REPEAT_CALLERS = 40
EXHAUSTED_CALLERS = 800
PREPAID = "prepaid customers denied"
# Unknown callers of the flooded policy share its fate, so this probe only counts toward recovery.
NEWCOMERS = "new callers of the flooded policy degraded"


class Client(threading.local):
    """Keeps a connection to each node, per thread."""

    def __init__(self):
        self.connections = {}

    def request(self, node, path, body=None):
        """Returns the response's body, which is empty after a network error."""
        connection = self.connections.setdefault(node, HTTPConnection("127.0.0.1", node.port, timeout=2))
        try:
            connection.request("POST" if body else "GET", path, body and json.dumps(body).encode())
            return json.load(connection.getresponse())
        except (OSError, HTTPException):
            connection.close()
            return {}

    def check(self, node, route, key, cost=1):
        return self.request(node, "/v1/check", {"attributes": {"route": route, "api_key": key}, "cost": cost})

    def usage(self, node, route, key):
        """Returns None if the node cannot read its store."""
        response = self.request(node, f"/v1/usage?route={route}&api_key={key}")
        return response["policies"][0]["limits"][0]["used"] if "policies" in response else None


class Customers:
    """Each probe makes its `number`th request, and returns whether the outcome was correct."""

    def __init__(self, deployment):
        self.nodes = deployment.nodes
        self.remote = deployment.remote
        self.client = Client()
        self.decisions = []
        self.outcomes = []
        self.served = []
        self.probes = {
            PREPAID: self.prepaid,
            "prepaid customers denied in the other region": self.remote_prepaid,
            "exhausted customers admitted": self.exhausted,
            "metered customers denied": self.metered,
            f"metered usage not replicated in {REPLICATION_SECONDS} s": self.replicated,
            "regulars of the flooded policy degraded or denied": self.regular,
            NEWCOMERS: self.newcomer,
        }

    def check(self, route, name, number, cost=1):
        key = f"{name}-{number}"
        sent_at = time.monotonic()
        decision = self.client.check(self.nodes[number % len(self.nodes)], route, key, cost)
        self.decisions.append((sent_at, route, key, cost * decision.get("allowed", 0), decision.get("degraded", True)))
        return decision

    def prepaid(self, number):
        return self.check("/prepaid", "prepaid", number % REPEAT_CALLERS).get("allowed")

    def remote_prepaid(self, number):
        return self.client.check(self.remote, "/prepaid", f"remote-{number % REPEAT_CALLERS}").get("allowed")

    def exhausted(self, number):
        return self.check("/metered", "exhausted", number % EXHAUSTED_CALLERS).get("allowed") is False

    def metered(self, number):
        if is_allowed := self.check("/metered", "metered", number).get("allowed"):
            self.served.append((time.monotonic(), f"metered-{number}"))
        return is_allowed

    def replicated(self, _number):
        due = (key for at, key in reversed(self.served) if at < time.monotonic() - REPLICATION_SECONDS)
        key = next(due, None)
        return key is None or self.client.usage(self.remote, "/metered", key) == 1

    def regular(self, number):
        # Admission alone would prove nothing, since a degraded node admits every caller that it has forgotten.
        decision = self.check("/public", "regular", number % REPEAT_CALLERS)
        return decision.get("allowed") and not decision["degraded"]

    def newcomer(self, number):
        return self.check("/public", "newcomer", number).get("degraded") is False

    def prepare(self):
        wait_until("strict limits admit", lambda: all(map(self.prepaid, range(len(self.nodes)))) and self.remote_prepaid(0))
        for number in range(EXHAUSTED_CALLERS):
            self.check("/metered", "exhausted", number, METERED_QUOTA)
        for number in range(3 * REPEAT_CALLERS):
            self.regular(number)

    def repeat(self, name, first, stop):
        next_at = time.monotonic() + PERIOD_SECONDS * first / THREADS_PER_PROBE
        for number in itertools.count(first, THREADS_PER_PROBE):
            if stop.wait(next_at - time.monotonic()):
                return
            sent_at = time.monotonic()
            is_correct = self.probes[name](number)
            self.outcomes.append((sent_at, name, is_correct, time.monotonic() - sent_at))
            next_at = sent_at + PERIOD_SECONDS

    @contextmanager
    def active(self):
        self.prepare()
        stop = threading.Event()
        jobs = list(itertools.product(self.probes, range(THREADS_PER_PROBE)))
        with ThreadPoolExecutor(len(jobs)) as pool:
            threads = [pool.submit(self.repeat, name, first, stop) for name, first in jobs]
            try:
                yield
            finally:
                stop.set()
        for thread in threads:
            thread.result()

    def during(self, interval):
        """Summarizes the requests that were sent in an interval."""
        start = interval["start"]
        end = start + interval["seconds"]
        degraded = [is_degraded for at, *_, is_degraded in self.decisions if start <= at < end]
        probes = {name: {"sent": 0, "wrong": 0, "max_ms": 0} for name in self.probes}
        for at, name, is_correct, seconds in self.outcomes:
            if start <= at < end:
                probe = probes[name]
                probe["sent"] += 1
                probe["wrong"] += not is_correct
                probe["max_ms"] = max(probe["max_ms"], round(seconds * 1e3, 1))
        return {"checks": len(degraded), "degraded": sum(degraded), "probes": probes}

    def audit_bills(self):
        """Compares each paying customer's stored usage with what it was served."""
        expected = Counter()
        for _, route, key, units, _ in self.decisions:
            if key.startswith(("prepaid", "metered")):
                expected[route, key] += units

        bills = {"exact": 0, "wrong": 0, "unreadable": 0}
        for (route, key), units in expected.items():
            used = self.client.usage(self.nodes[0], route, key)
            if used is None:
                bills["unreadable"] += 1
            else:
                bills["exact" if used == units else "wrong"] += 1
        return bills

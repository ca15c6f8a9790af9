"""Customers who use the front ends for the whole soak test, and are billed from its exports.

This module only records what happens. customer_checker.py verifies it.
"""

import contextlib
import http.client
import itertools
import json
import random
import re
import threading
import time
import traceback
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

import customer_checker
from cluster import holds_within, require
from frontend import Frontend, recipe_block, substitute
from history import GATEWAY, MIDDLEWARE, REGIONS, Bill, Customer, Downtime, Incident, LoggedUncertainty, Note, Request
from network import number_of

PLANS = recipe_block("plans-and-quotas.md", "toml")
# The recipe's plan, with the settings that it recommends for prepaid budgets.
PREPAID = substitute(
    PLANS.partition("[policy.tier.free]")[0],
    {'"plan"': '"prepaid"', r"\bcustomer\b": "account", "^anchor": 'consistency = "strict"\nwait = "500ms"\nanchor'},
)
# An override stands in for the tier, because the recipe treats a tier without a `customer` as a bug.
PREPAID += '[[policy.override]]\nmatch = { account = "prepaid-pro" }\nquota = { monthly = 1_000_000 }\n'
QUOTAS = {"trial": 20, "free": 1_000, "pro": 1_000_000}
TRIAL_TIER = f"[policy.tier.trial]\nquota = {{ monthly = {QUOTAS['trial']} }}\n\n"
EVENTUAL = substitute(PLANS, {r"^(?=\[policy\.tier\.free\])": TRIAL_TIER})
CUSTOMER_POLICIES = "\n".join([recipe_block("nginx-and-middleware.md", "toml"), EVENTUAL, PREPAID])
# The attribute that identifies the customer, by policy ID.
KEYS = {"plan": "customer", "prepaid": "account"}

# The pseudo-customer for login requests, which only nginx limits.
VISITORS = "visitors"
# Approximate time to start the cluster, in seconds.
STARTUP = 20
# Far longer than all timeouts in the front end, in seconds.
REQUEST_TIMEOUT = 20
PROBE_INTERVAL = 0.25
# The default response timeout of nginx and the middleware, in seconds. A node that is silent this long is down.
MAX_SILENCE = 1


class Subscription(NamedTuple):
    policy: str
    tier: str
    billing_day: int
    regions: tuple[str, ...]
    # The mean pause between requests in each region, in seconds.
    pause: float


# Free customers exhaust their quota in three to five minutes.
SUBSCRIPTIONS = {
    "pro": Subscription("plan", "pro", 1, REGIONS, 0.5),
    "pro-mid-month": Subscription("plan", "pro", 17, REGIONS, 2),
    "free": Subscription("plan", "free", 1, REGIONS, 0.7),
    # Exhausts its quota within seconds, before faults make its usage uncertain, and must be denied from then on.
    "trial": Subscription("plan", "trial", 17, REGIONS, 0.7),
    "prepaid-pro": Subscription("prepaid", "pro", 1, REGIONS, 0.5),
    "prepaid-free": Subscription("prepaid", "free", 1, REGIONS, 0.7),
    # Has to borrow two thirds of its quota from the other regions.
    "prepaid-us": Subscription("prepaid", "free", 1, ("us",), 0.25),
}
# Each is active for one round of operations, so that tolerances from other rounds cannot hide an error in its bill.
# There are enough for about three hours.
ROUTINE_PLAN = SUBSCRIPTIONS["pro"]
ROUTINE_CUSTOMERS = {f"routine-{number}": ROUTINE_PLAN for number in range(1, 101)}


class Calendar:
    """Chooses a clock offset for all nodes and stores, so that a month ends halfway through the run."""

    def __init__(self, run_seconds):
        halfway = datetime.now(UTC) + timedelta(seconds=STARTUP + run_seconds / 2)
        next_month = halfway.replace(day=1) + timedelta(days=31)
        self.new_month = datetime(next_month.year, next_month.month, 1, tzinfo=UTC)
        self.clock_offset = int((self.new_month - halfway).total_seconds())
        # The same instant on the history's clock.
        self.month_end = time.monotonic() + self.new_month.timestamp() - self.clock_offset - time.time()


class Customers:
    def __init__(self, cluster, history, calendar):
        self.cluster = cluster
        self.history = history
        self.calendar = calendar
        self.stopping = threading.Event()
        self.threads = []
        self.routine_names = iter(ROUTINE_CUSTOMERS)
        self.routine_customer = None

        accounts = {}
        for name, plan in (SUBSCRIPTIONS | ROUTINE_CUSTOMERS).items():
            billing_date = f"2026-03-{plan.billing_day:02}"
            accounts[name] = {KEYS[plan.policy]: name, "billing_date": billing_date}
            if plan.policy == "plan":
                accounts[name]["tier"] = plan.tier

        for name, plan in SUBSCRIPTIONS.items():
            self.register(name, plan)
        history.add(Customer(VISITORS, quota=None))
        self.frontends = {region: Frontend(cluster, region, accounts) for region in REGIONS}

    def register(self, name, plan):
        renewal = self.calendar.month_end if plan.billing_day == 1 else None
        self.history.add(Customer(name, QUOTAS[plan.tier], plan.policy == "prepaid", renewal))

    @contextlib.contextmanager
    def routine_traffic(self):
        """Sends requests as a new customer during the enclosed operations."""
        if name := next(self.routine_names, None):
            self.register(name, ROUTINE_PLAN)

        self.routine_customer = name
        try:
            yield
        finally:
            self.routine_customer = None

    def start(self):
        for node in self.cluster.nodes:
            self.spawn(self.monitor, node)
        for region in REGIONS:
            self.threads.append(self.spawn(self.log_in, region))
            self.threads.append(self.spawn(self.use_api_during_operations, region))
        for name, plan in SUBSCRIPTIONS.items():
            self.threads += [self.spawn(self.use_api, name, region) for region in plan.regions]
        require("the trial is used up", lambda: any(each.status == 429 for each in self.history.requests["trial"]))

    def spawn(self, task, *arguments):
        def run():
            try:
                task(*arguments)
            except Exception as error:
                traceback.print_exc()
                self.history.add(Incident(0, f"the {task.__name__} thread failed: {error!r}"))

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def use_api(self, name, region):
        while not self.stopping.wait(SUBSCRIPTIONS[name].pause * random.uniform(0.5, 1.5)):
            self.send(name, region, "GET", "/api/orders", "127.0.0.2")

    def use_api_during_operations(self, region):
        while not self.stopping.wait(ROUTINE_PLAN.pause * random.uniform(0.5, 1.5)):
            if name := self.routine_customer:
                self.send(name, region, "GET", "/api/orders", "127.0.0.2")

    def log_in(self, region):
        """Logs in from so many addresses that none of them reaches its limit."""
        hosts = itertools.cycle(range(1, 250))
        while not self.stopping.wait(1):
            self.send(VISITORS, region, "POST", "/login", f"127.{number_of(region)}.0.{next(hosts)}")

    def send(self, name, region, method, path, source):
        request = Request(name, region, begin=time.monotonic())
        connection = http.client.HTTPConnection("127.0.0.1", self.frontends[region].port, REQUEST_TIMEOUT, (source, 0))
        with contextlib.closing(connection):
            connection.request(method, path, headers={"X-API-Key": name})
            response = connection.getresponse()
            response.read()

        check = json.loads(response.getheader("Soak-Check", "{}"))
        request.end = time.monotonic()
        request.status = response.status
        request.reason = check.get("reason")
        request.degraded = check.get("degraded", False)
        request.retried = check.get("retried", False)
        request.node = self.frontends[region].node_names.get(check.get("node"))
        request.unchecked = list(bypassed_layers(name, request, response))
        self.history.add(request)

    def monitor(self, node):
        """Records when a node does not respond, and the uncertain usage that it logs, even while shutting down."""
        last_process = node.child
        last_response = time.monotonic()
        is_down = False
        with open(node.log) as log:
            while True:
                time.sleep(PROBE_INTERVAL)
                for units in re.findall(r"usage is uncertain.* units=(\d+)", log.read()):
                    self.history.add(LoggedUncertainty(node.region, int(units), time.monotonic()))

                process = node.child
                sent = time.monotonic()
                try:
                    # Any status will do: a node that is draining or has lost its store still decides checks.
                    node.call("GET", "/readyz", timeout=MAX_SILENCE)
                except OSError:
                    is_down = True
                    continue

                now = time.monotonic()
                if is_down or process is not last_process or now - last_response > MAX_SILENCE:
                    self.history.add(Downtime(node.region, node.name, last_response, now))
                last_process = process
                last_response = sent
                is_down = False

    def invoice(self):
        """Bills the month that has ended, the first time that all of its rows are final."""
        if time.monotonic() < self.calendar.month_end or "invoice" in self.history.bills:
            return
        # A failed export is retried after the next round, and the final export has to succeed.
        try:
            rows = self.export("previous")
        except RuntimeError as error:
            self.history.add(Note("invoice failed", {"error": str(error)}, time.monotonic()))
            return

        # An incomplete row never becomes final.
        is_final = rows and all(row["final"] or row["incomplete"] for row in rows)
        self.history.add(Bill("invoice" if is_final else "draft invoice", rows))

    def finish(self, convergence):
        """Stops the traffic and takes the final export, allowing `convergence` seconds for pending writes."""

        # Denials that are still going on must either end or outlast the recovery time.
        def is_settled():
            since = time.monotonic() - customer_checker.EPISODE_GAP
            return since > self.calendar.month_end and not customer_checker.has_denials_since(self.history, since)

        holds_within(is_settled, customer_checker.RECOVERY + 2 * customer_checker.EPISODE_GAP)
        self.stopping.set()
        for thread in self.threads:
            thread.join()

        def export_matches():
            time.sleep(2)
            self.history.add(Bill("final export", self.export("previous") + self.export("current")))
            return not list(customer_checker.check_bill(self.history, "final export"))

        if not holds_within(export_matches, convergence):
            # If the command itself fails, let its error end the run.
            export_matches()

    def export(self, window):
        rows = []
        for policy, key in KEYS.items():
            for row in self.cluster.export(policy, "--limit", "monthly", "--window", window):
                customer = (row["labels"] or {}).get(key)
                period = int(datetime.fromisoformat(row["window_start"]) >= self.calendar.new_month)
                usage = {field: row[field] for field in ("used", "regions", "final")}
                rows.append({"customer": customer, "period": period, "incomplete": "incomplete" in row, **usage})
        return rows


def bypassed_layers(name, request, response):
    """Yields the layers that passed a request on without a node's decision."""
    is_served = response.status == 200
    limits = response.getheader("RateLimit", "")
    if name == VISITORS:
        if is_served and '"per-minute"' not in limits:
            yield GATEWAY
        return

    # None of nginx's limits applies to the API, so only the status of its last attempt shows the check.
    if response.getheader("Soak-Check") and not response.getheader("Soak-Gateway", "").endswith("200"):
        yield GATEWAY
    # The header omits a quota that the tier may exceed. A retry that was already charged has no header at all.
    is_repeat = request.retried and request.node is not None and not limits
    if is_served and not is_repeat and '"monthly"' not in limits and '"rate"' not in limits:
        yield MIDDLEWARE

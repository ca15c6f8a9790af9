"""Follows one customer through five months of the plans recipe, as its checks, the exports and Stripe see them.

Two regions run on Redis. To move to another day, the nodes and Redis servers restart with their data at a shifted clock.
"""

import json
import secrets
from contextlib import contextmanager
from datetime import UTC, datetime

from deployment import REDIS_REGIONS, Deployment
from stand_in import StandIn
from testbed import ROOT

RECIPE = (ROOT / "config/saas-plans.example.toml").read_text()
# The recipe has neither a trial nor a ban.
POLICIES = RECIPE.replace('scope = "region"\n', 'scope = "region"\nban = "1h"\n').replace(
    "[policy.tier.free]", "[policy.tier.trial]\nquota = { rate = 6_000, monthly = 5_000 }\n[policy.tier.free]"
)
NODE = """
region = "REGION"
node = "REGION-0"
policies = "policies.toml"
[listen]
http = "${HTTP}"
admin = "${ADMIN}"
token_file = "service-token"
admin_token_file = "admin-token"
deadline = "10s"
drain = "0s"
[store]
url = "redis://${REDIS_REGION}"
timeout = "5s"
breaker.p95 = "off"
[cluster]
secret_file = "secret"
listen = "${PEER_REGION}"
seeds = ["${PEER_eu}", "${PEER_us}"]
regions = { eu = 1, us = 1 }
"""


class Customer:
    """Acme's account in the application's database, and the deployment that meters it."""

    def __init__(self, folder):
        self.folder = folder
        self.attributes = {"customer": "acme", "api_key": "first"}
        self.events = []
        (folder / "policies.toml").write_text(POLICIES)
        for name in ("secret", "service-token", "admin-token", "signing-secret"):
            (folder / name).write_text(secrets.token_hex(32))
        for region in REDIS_REGIONS:
            (folder / f"{region}.toml").write_text(NODE.replace("REGION", region))
        (folder / "stripe").mkdir()
        (folder / "stripe/customers.json").write_text("{}")

    @contextmanager
    def on(self, day):
        """Runs both regions from noon on a day, and yields their nodes."""
        with Deployment(self.folder, datetime.fromisoformat(day).replace(hour=12, tzinfo=UTC)) as deployment:
            self.deployment = deployment
            self.stripe = StandIn(deployment.now())
            self.stripe.events = self.events
            deployment.serve(self.stripe)
            for region in REDIS_REGIONS:
                deployment.start_redis(region, "--appendonly", "yes", "--appendfilename", f"{region}.aof")
                deployment.start_node(region, self.folder / f"{region}.toml")
            deployment.wait_until_ready()
            yield deployment.nodes.values()
            deployment.stop_nodes()

    def check(self, node, cost):
        """Returns the reason for a denial, or "allowed"."""

        # Right after a burst in one region, the other leaves room for more of it and asks the client to retry.
        def decide():
            response = node.check(self.attributes, cost)
            return response.get("reason") != "quota_elsewhere" and response

        response = self.deployment.wait_until("the check is decided", decide)
        self.limits = {limit["name"]: limit for limit in response["limits"]}
        return "allowed" if response["allowed"] else response["reason"]

    def monthly(self):
        """Returns the usage and quota that the last check showed."""
        return self.limits["monthly"]["used"], self.limits["monthly"]["quota"]

    def wait_for_usage(self, used):
        nodes = self.deployment.nodes.values()
        is_known = lambda: all(node.usage(self.attributes)["monthly"]["used"] == used for node in nodes)
        self.deployment.wait_until(f"both regions show {used}", is_known)

    def export(self, window="current"):
        """Returns each period's tier, usage and quota. Periods that have ended must be final."""

        def rows():
            rows = self.deployment.nodes["us"].export("plan", "monthly", window)
            return all(row["final"] == (window == "previous") for row in rows) and rows

        rows = self.deployment.wait_until(f"the {window} window is exported", rows)
        periods = {row["window_start"][:10]: (row["labels"]["tier"], row["used"], row["quota"]) for row in rows}
        assert len(periods) == len(rows) and {row["labels"]["customer"] for row in rows} == {"acme"}, rows
        return periods

    def bill(self, *options):
        """Runs the Stripe example, and returns the values that it sent."""
        before = len(self.events)
        options = ["--limit", "monthly", "--paid-tiers", "pro", "enterprise", "--free-tiers", "free", "trial", *options]
        result = self.deployment.run_stripe_example(self.stripe, *options)
        assert (result.returncode, result.stderr) == (0, "")
        return [event.value for event in self.events[before:]]

    def invoice(self, *period):
        return self.stripe.invoice("cus_acme", *(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp() for day in period))


def test_trial_free_month_subscription_overage_key_rotation_ban_and_downgrade(tmp_path):
    acme = Customer(tmp_path)

    # The trial. Stripe does not know the customer yet.
    with acme.on("2026-01-10") as (eu, us):
        acme.bill("--init")
        acme.attributes |= {"tier": "trial", "billing_date": "2026-01-10"}
        assert (acme.check(eu, 3_000), acme.monthly()) == ("allowed", (3_000, 5_000))
        acme.wait_for_usage(3_000)
        assert acme.bill() == []

    # A free month, which stops at its quota.
    with acme.on("2026-02-11") as (eu, us):
        assert acme.export("previous") == {"2026-01-10": ("trial", 3_000, 5_000)}
        acme.attributes["tier"] = "free"
        assert (acme.check(eu, 600), acme.monthly()) == ("allowed", (600, 1_000))
        acme.wait_for_usage(600)
        assert acme.check(us, 400) == "allowed"
        acme.wait_for_usage(1_000)
        assert (acme.check(us, 1), acme.monthly()) == ("limit", (1_000, 1_000))
        assert acme.bill() == []

    with acme.on("2026-03-17") as (eu, us):
        assert acme.export("previous") == {"2026-02-10": ("free", 1_000, 1_000)}
        assert (acme.check(us, 400), acme.monthly()) == ("allowed", (400, 1_000))
        acme.wait_for_usage(400)

        # The subscription starts a new billing month, and no free usage is billed.
        (tmp_path / "stripe/customers.json").write_text(json.dumps({"acme": "cus_acme"}))
        acme.attributes |= {"tier": "pro", "billing_date": "2026-03-17"}
        assert (acme.check(eu, 1_000), acme.monthly()) == ("allowed", (1_000, 1_000_000))
        acme.wait_for_usage(1_000)
        assert acme.bill() == [1_000]

        # Overage is served. A report stands for the bulk of the month, which the rate limit would take hours to admit.
        us.send("/v1/report", {"attributes": acme.attributes, "cost": 999_000})
        acme.wait_for_usage(1_000_000)
        assert (acme.check(eu, 200), acme.monthly()) == ("allowed", (1_000_200, 1_000_000))

        # A new API key continues the same count.
        eu.cli("override", "set", "api_key=first", "--block")
        eu_blocks = lambda: acme.check(eu, 0) == "blocked"
        acme.deployment.wait_until("the old key is blocked", eu_blocks)
        acme.attributes["api_key"] = "second"
        assert (acme.check(eu, 300), acme.monthly()) == ("allowed", (1_000_500, 1_000_000))
        acme.wait_for_usage(1_000_500)
        assert acme.bill() == [999_500]

        # The report has emptied the bucket in the US, so a burst there gets the customer banned.
        assert acme.check(us, 6_000) != "allowed"
        assert acme.check(us, 1) == "banned"

        # Support lifts the ban, and the bill stays.
        eu.cli("reset", "acme")
        acme.deployment.wait_until("the ban is lifted", lambda: acme.check(us, 50) == "allowed")
        assert acme.monthly() == (1_000_550, 1_000_000)
        acme.wait_for_usage(1_000_550)
        assert acme.export() == {"2026-03-10": ("free", 400, 1_000), "2026-03-17": ("pro", 1_000_550, 1_000_000)}

    with acme.on("2026-04-17") as (eu, us):
        assert acme.export("previous") == {"2026-03-10": ("free", 400, 1_000), "2026-03-17": ("pro", 1_000_550, 1_000_000)}
        assert (acme.check(eu, 700), acme.monthly()) == ("allowed", (700, 1_000_000))
        acme.wait_for_usage(700)
        assert sorted(acme.bill()) == [50, 700]

        # After a downgrade, the paid usage counts toward the free quota, and is not refunded.
        acme.attributes["tier"] = "free"
        assert (acme.check(us, 300), acme.monthly()) == ("allowed", (1_000, 1_000))
        acme.wait_for_usage(1_000)
        assert (acme.check(us, 1), acme.monthly()) == ("limit", (1_000, 1_000))
        assert acme.export() == {"2026-04-17": ("free", 1_000, 1_000)}
        assert acme.bill() == []

    with acme.on("2026-05-17"):
        assert acme.export("previous") == {"2026-04-17": ("free", 1_000, 1_000)}
        assert acme.bill() == []

    assert acme.invoice("2026-01-10", "2026-03-17") == 0
    assert acme.invoice("2026-03-17", "2026-04-17") == 1_000_550
    assert acme.invoice("2026-04-17", "2026-05-17") == 700

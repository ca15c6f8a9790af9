"""Opens each release's Redis dumps and snapshots. The expected values follow from the requests in freeze.py."""

import json

import pytest
from deployment import NODES, REDIS_REGIONS, REGIONS, REQUEST_LIMITS, SENDERS, attributes, sign

HOUR_MS = 3_600_000

on_every_node = pytest.mark.parametrize("name", NODES)


def used(node, service, caller):
    return {name: limit["used"] for name, limit in node.usage(attributes(service, caller)).items()}


def monthly(node, service, customer, **others):
    limit = node.usage(attributes(service, customer, **others))["monthly"]
    return limit["used"], limit["quota"]


def rows(node, policy, *fields, limit="monthly", window="current"):
    """Returns some fields of an export by customer."""
    exported = node.export(policy, limit, window)
    return {row["labels"]["customer"]: tuple(row[field] for field in fields) for row in exported}


def read_json(deployment, name):
    return json.loads((deployment.folder / name).read_text())


def read_export(deployment, name):
    return [json.loads(line) for line in (deployment.folder / name).read_text().splitlines()]


@pytest.mark.parametrize("region", REGIONS)
def test_a_region_has_all_global_usage_without_its_peers(stopped, region):
    """In a cluster, replication would refill a store that was taken for empty."""
    if region in REDIS_REGIONS:
        stopped.start_redis(region)
    stopped.start_node(region, stopped.folder / f"{region}.toml")
    node = stopped.nodes[region]

    assert stopped.wait_until("the node responds", lambda: monthly(node, "plan", "acme", tier="pro")) == (1345, 5250)
    assert monthly(node, "prepaid", "acme") == (950, 1000)
    assert monthly(node, "prepaid", "initech") == (100, 1400)
    assert monthly(node, "subscription", "acme", billing_date="2025-11-17") == (120, 1000)
    for origin in REGIONS:
        assert used(node, "global", f"ada-{origin}") == {"weekly": 17, "sliding": 12, "tokens": 17, "leaky": 17}
    stopped.wait_until("the overrides are loaded", lambda: monthly(node, "plan", "umbrella") == (0, 20))


@pytest.mark.parametrize("region", REGIONS)
def test_bills_include_refunds_credits_and_unlimited_usage(cluster, region):
    assert rows(cluster.nodes[region], "plan", "used", "regions", "quota", "credit") == {
        "acme": (1345, {"eu": 1000, "us": 340, "ap": 5}, 5000, 250),
        "globex": (7650, {"eu": 7000, "us": 600, "ap": 50}, "unlimited", 0),
        "initech": (90, {"us": 90}, 1000, 0),
    }


@pytest.mark.parametrize(("name", "unlimited"), [("eu", 7650), ("solo", 6000)])
def test_unlimited_usage_counts_after_a_downgrade_until_it_is_reset(stopped, name, unlimited):
    stopped.start(*NODES)
    node = stopped.nodes[name]
    as_pro = attributes("plan", "globex", tier="pro")

    stopped.wait_until("the usage is read", lambda: monthly(node, "plan", "globex", tier="pro") == (unlimited, 5000))
    assert not node.check(as_pro)["allowed"]

    assert node.check(attributes("plan", "globex", tier="enterprise"), 10)["allowed"]
    usage = node.usage(as_pro)["monthly"]
    assert usage["used"] == sum(region["used"] for region in usage["regions"].values()) == unlimited + 10
    assert rows(node, "plan", "used")["globex"] == (unlimited + 10,)
    stopped.wait_until("top agrees", lambda: [row["used"] for row in node.admin("/v1/top?policy=plan")["callers"][:1]] == [unlimited + 10])

    node.cli("reset", "service=plan", "customer=globex", "--policy", "plan", "--limit", "monthly")
    stopped.wait_until("the usage is gone", lambda: monthly(node, "plan", "globex", tier="pro") == (0, 5000))
    # February's demand exceeded the quota in another region, so eu withholds its first units for half a second.
    stopped.wait_until("a check is allowed", lambda: node.check(as_pro, 7)["allowed"])
    assert rows(node, "plan", "used")["globex"] == (7,)


def test_a_node_without_a_cluster_keeps_its_secret_and_its_bills(cluster):
    solo = cluster.nodes["solo"]
    assert monthly(solo, "plan", "acme", tier="pro") == (55, 5025)
    assert rows(solo, "plan", "used", "quota", "credit") == {"acme": (55, 5000, 25), "globex": (6000, "unlimited", 0)}
    assert rows(solo, "plan", "used", "final", window="previous") == {"acme": (44, True)}


def test_the_previous_month_is_final(cluster):
    assert rows(cluster.nodes["eu"], "plan", "labels", "used", "quota", "window_id", "final", window="previous") == {
        "acme": ({"customer": "acme", "tier": "free"}, 432, 1000, 673, True),
        "globex": ({"customer": "globex", "tier": "enterprise"}, 8000, "unlimited", 673, True),
    }


@pytest.mark.parametrize(("name", "file"), [("eu", "export.jsonl"), ("solo", "solo-export.jsonl")])
def test_an_export_has_every_field_that_the_release_exported(cluster, name, file):
    before = read_export(cluster, file)
    after = {row["id"]: row for row in cluster.nodes[name].export("plan", "monthly")}

    assert after.keys() == {row["id"] for row in before}
    for row in before:
        assert {field: after[row["id"]][field] for field in row} == row


def test_billing_periods_keep_their_dates(cluster):
    us = cluster.nodes["us"]
    assert rows(us, "subscription", "used", "window_id", "window_end") == {
        "acme": (120, 20260217, "2026-03-16T23:00:00Z"),
        "globex": (31, 20260231, "2026-03-30T22:00:00Z"),
    }
    assert rows(us, "subscription", "used", "window_end", limit="yearly") == {
        "acme": (120, "2026-11-17T00:00:00Z"),
        "globex": (31, "2027-01-31T00:00:00Z"),
    }


@pytest.mark.parametrize(("name", "amount"), [("us", 250), ("solo", 25)])
def test_a_repeated_credit_counts_once(cluster, name, amount):
    credit = {"attributes": attributes("plan", "acme", tier="pro"), "policy": "plan", "amount": amount}
    assert cluster.nodes[name].admin("/v1/credit", credit, key="ticket-1")["credit"] == amount


def test_a_strict_limit_keeps_its_transfers(cluster):
    acme = attributes("prepaid", "acme")
    allocations = [cluster.nodes[region].usage(acme)["monthly"]["allocation"] for region in REGIONS]
    eu, us, ap = allocations
    assert sum(allocation["held"] for allocation in allocations) == 1000
    assert eu["held"] == 500 + us["granted"] + ap["granted"] >= 900

    assert not cluster.nodes["eu"].check(acme, 51)["allowed"]
    cluster.wait_until("eu can spend the rest", lambda: cluster.nodes["eu"].check(acme, 50)["allowed"])
    assert not any(cluster.nodes[region].check(acme)["allowed"] for region in REGIONS)


def test_a_strict_limit_keeps_credits_and_unlimited_usage(cluster):
    exported = rows(cluster.nodes["ap"], "prepaid", "used", "quota", "credit")
    assert exported["initech"] == (100, 1000, 400)
    assert exported["globex"] == (3000, "unlimited", 0)


def test_the_stored_weights_replace_those_in_the_settings(cluster):
    regions = cluster.nodes["us"].admin("/v1/cluster/regions")["regions"]
    assert {region["region"]: region["weight"] for region in regions} == {"eu": 2, "us": 1, "ap": 1}


@on_every_node
def test_every_algorithm_keeps_its_usage(cluster, name):
    node = cluster.nodes[name]

    # Ada used 10 yesterday and 7 today. About half of yesterday is in the sliding window.
    assert used(node, "regional", "ada") == {"fixed": 7, "sliding": 12, "log": 17, "tokens": 17, "leaky": 17}
    assert used(node, "global", f"ada-{name}") == {"weekly": 17, "sliding": 12, "tokens": 17, "leaky": 17}
    assert used(node, "regional", "grace") == {"fixed": 70, "sliding": 70, "log": 70, "tokens": 70, "leaky": 70}
    assert used(node, "shaped", "ada") == {"pace": 3}
    assert used(node, "trial", f"ada-{name}") == {"daily": 5}
    assert used(node, "llm", f"large-{name}") == {"requests": 1, "tokens": 5_000_000_000}
    assert node.check(attributes("adapter", f"ada-{name}"), limits=REQUEST_LIMITS)["remaining"] == 10 - 6 - 1


@pytest.mark.parametrize("region", REDIS_REGIONS)
def test_redis_keeps_idempotency_keys_and_denials(cluster, region):
    """A snapshot has no denials, and no idempotency keys before 0.7."""
    node = cluster.nodes[region]
    assert node.check(attributes("regional", "retried"), 4, key="order-1")["allowed"]
    assert used(node, "regional", "retried")["fixed"] == 4
    assert sum(entry["count"] for entry in node.denials("login", f"pardoned-{region}")) == 2


@on_every_node
def test_bans_last_unless_they_were_lifted(cluster, name):
    node = cluster.nodes[name]
    decision = node.check(attributes("login", f"mallory-{name}"))
    assert (decision["allowed"], decision["reason"]) == (False, "banned")
    assert decision["retry_after_ms"] == pytest.approx(23.5 * HOUR_MS, abs=0.1 * HOUR_MS)
    assert node.check(attributes("adapter", f"mallory-{name}"), limits=REQUEST_LIMITS)["reason"] == "banned"
    assert node.check(attributes("login", f"pardoned-{name}"))["allowed"]


def test_callers_stay_ranked(cluster):
    callers = cluster.nodes["ap"].admin("/v1/top?policy=plan")["callers"]
    ranking = [(caller["labels"]["customer"], caller["used"]) for caller in callers]
    assert ranking == [("globex", 7650), ("acme", 1345), ("initech", 90)]


@on_every_node
def test_open_reservations_are_settled_with_their_tokens(cluster, name):
    node = cluster.nodes[name]
    tokens = read_json(cluster, "reservations.json")[name]

    assert used(node, "llm", f"busy-{name}")["tokens"] == 700
    node.send("/v1/settle", {"reservation": tokens["paged"], "costs": {"tokens": 4}})
    assert used(node, "llm", f"busy-{name}")["tokens"] == 694

    # The stream has settled 200 tokens, which canceling does not refund.
    assert used(node, "llm", f"stream-{name}")["tokens"] == 800
    node.send("/v1/refund", {"reservation": tokens["stream"]})
    assert used(node, "llm", f"stream-{name}")["tokens"] == 200

    assert used(node, "prepaid", f"job-{name}") == {"monthly": 80}
    node.send("/v1/settle", {"reservation": tokens["strict"], "actual": 30})
    assert used(node, "prepaid", f"job-{name}") == {"monthly": 30}

    assert used(node, "jobs", "ada") == {"running": 1}
    node.send("/v1/refund", {"reservation": tokens["slot"]})
    assert used(node, "jobs", "ada") == {"running": 0}


@on_every_node
def test_reservations_that_expired_meanwhile_are_closed(cluster, name):
    # One of two reservations asked for a refund on expiry. A Redis that restarts may have lost its settlement,
    # so it keeps both charged.
    charged = 2 if name in REDIS_REGIONS else 1
    node = cluster.nodes[name]
    assert used(node, "llm", f"expired-{name}") == {"requests": charged, "tokens": charged * 300}

    [row] = [row for row in node.export("llm", "tokens") if row["labels"]["customer"] == f"expired-{name}"]
    assert (row["used"], row.get("reserved")) == (charged * 300, None)


@on_every_node
def test_overrides_apply(cluster, name):
    node = cluster.nodes[name]
    assert node.check(attributes("regional", "thief", api_key="stolen"))["reason"] == "blocked"
    assert node.check(attributes("regional", "thief", ip="192.0.2.77"))["reason"] == "blocked"
    assert node.check(attributes("regional", "thief", api_key="forgiven"))["allowed"]
    assert [monthly(node, "plan", customer)[1] for customer in ("hooli", "umbrella", "stark")] == [5000, 20, 3000]

    listed = node.admin("/v1/overrides")["overrides"]
    assert len(listed) == 6
    assert {entry["note"] for entry in listed} == {None, "leaked in a screenshot"}
    assert [entry["until"][:15] for entry in listed if entry["until"]] == ["2026-03-04T12:0"]
    assert [entry["effect"] for entry in listed if entry["value"] == "wayne"] == [{"quota": {"limit": "monthly", "quota": None}}]


def test_a_backup_does_not_bring_back_a_removed_override(cluster):
    eu = cluster.nodes["eu"]
    eu.cli("override", "restore", "overrides.json")
    assert eu.check(attributes("regional", "thief", api_key="forgiven"))["allowed"]


@on_every_node
def test_a_queued_event_is_delivered_with_its_id(cluster, name):
    [event, *_] = cluster.wait_until("the event arrives", lambda: cluster.receiver.received("/events", f"queued-{name}"))
    body = json.loads(event.body)
    data = body["data"]

    assert event.headers["webhook-id"] == read_json(cluster, "event-ids.json")[name]
    assert body["type"] == "limit.threshold"
    assert (data["policy"], data["threshold"], data["used"], data["quota"]) == ("alerts", "80%", 85, 100)
    assert not cluster.receiver.received("/events", f"notified-{name}")


@pytest.mark.parametrize("sender", SENDERS)
def test_a_queued_webhook_is_delivered_with_a_valid_signature(cluster, sender):
    [delivery] = cluster.wait_until("the webhook arrives", lambda: cluster.receiver.received(f"/{sender}", "waiting"))
    headers = delivery.headers
    assert json.loads(delivery.body) == {"id": "waiting", "note": "Zürich"}

    timestamp = headers.get("webhook-timestamp") or headers.get("stripe-signature", "").removeprefix("t=").split(",")[0]
    assert sign(sender, cluster.signing_secret, "waiting", timestamp, delivery.body).items() <= headers.items()


def test_a_failed_webhook_can_be_retried_and_a_delivered_one_is_not_repeated(cluster):
    eu = cluster.nodes["eu"]
    [queue] = [sender["queue"] for sender in eu.admin("/v1/webhooks") if sender["sender"] == "github"]
    assert [(failure["id"], "400" in failure["reason"]) for failure in queue["failures"]] == [("failed", True)]

    assert cluster.send_webhook("github", "delivered") == 200
    # The body only makes this request a POST.
    assert eu.admin("/v1/webhooks/github/retry", {"unused": True}) == {"deliveries": 1}
    [delivery] = cluster.wait_until("the retry arrives", lambda: cluster.receiver.received("/github", "failed"))
    assert delivery.headers["x-github-event"] == "push"
    assert not cluster.receiver.received("/github", "delivered")

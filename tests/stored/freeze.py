"""Makes a release store one of everything, and copies its files to releases/MAJOR.MINOR/data. `freeze` runs this.

The tests expect the same values from every release. To cover a new kind of record, add a new caller.
"""

import json
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

from deployment import (
    FEBRUARY,
    MARCH,
    NODES,
    REDIS_REGIONS,
    RELEASES,
    REQUEST_LIMITS,
    SENDERS,
    Deployment,
    Node,
    attributes,
)
from stand_in import StandIn
from testbed import PROGRAM, ROOT, free_port, request, run, spawn

DAY_MS = 86_400_000
# Redis moves more than 64 holds or log entries to separate pages.
PAGED = 70


def require(is_expected: object, details: object) -> None:
    if not is_expected:
        raise RuntimeError(f"the release behaved unexpectedly: {details}")


def spend(node: Node, caller: dict[str, str], cost: int = 1, **fields: Any) -> Any:
    """Sends a check that the store must allow."""
    decision = node.check(caller, cost, **fields)
    require(decision["allowed"] and not decision["degraded"], decision)
    return decision


def deny(node: Node, caller: dict[str, str], cost: int = 1, **fields: Any) -> None:
    decision = node.check(caller, cost, **fields)
    require(not decision["allowed"], decision)


def reserve(node: Node, caller: dict[str, str], cost: int, **fields: Any) -> str:
    decision = node.send("/v1/reserve", {"attributes": caller, "cost": cost, "ttl_ms": DAY_MS, **fields})
    require(decision["allowed"] and not decision["degraded"], decision)
    return str(decision["reservation"])


def write_json(path: Path, value: object) -> None:
    path.write_text(json.dumps(value, indent=1) + "\n")


def stop_and_save(deployment: Deployment, regions: Iterable[str] = REDIS_REGIONS) -> None:
    deployment.stop_nodes()
    for region in regions:
        require("OK" in deployment.redis(region, "SAVE"), deployment.logs())


def write_february(deployment: Deployment, stripe: StandIn) -> None:
    eu, us, ap, solo = (deployment.nodes[name] for name in NODES)
    spend(eu, attributes("plan", "acme", tier="free"), 400)
    spend(us, attributes("plan", "acme", tier="free"), 30)
    spend(ap, attributes("plan", "acme", tier="free"), 2)
    spend(us, attributes("plan", "globex", tier="enterprise"), 8000)
    spend(solo, attributes("plan", "acme", tier="free"), 44)
    spend(eu, attributes("subscription", "acme", billing_date="2025-11-17"), 100)
    for name, node in deployment.nodes.items():
        spend(node, attributes("regional", "ada"), 10)
        spend(node, attributes("global", f"ada-{name}"), 10)

    # The weights apply to new windows, and from now on differ from those in the settings.
    eu.cli("cluster", "regions", "--weight", "eu=2")

    (deployment.folder / "stripe").mkdir()
    write_json(deployment.folder / "stripe/customers.json", {name: f"cus_{name}" for name in ("acme", "globex", "initech")})
    for options in (["--init"], ["--all-tiers"]):
        result = deployment.run_stripe_example(stripe, *options)
        require(result.returncode == 0, result.stderr)


def write_bills(deployment: Deployment, stripe: StandIn) -> None:
    eu, us, ap, solo = (deployment.nodes[name] for name in NODES)
    acme = attributes("plan", "acme", tier="pro")
    window_id = spend(eu, acme, 1200)["limits"][0]["window_id"]
    spend(us, acme, 340)
    eu.send("/v1/refund", {"attributes": acme, "cost": 200, "window_id": window_id})
    eu.admin("/v1/credit", {"attributes": acme, "policy": "plan", "amount": 250}, key="ticket-1")
    spend(eu, attributes("plan", "globex", tier="enterprise"), 7000)
    spend(us, attributes("plan", "globex", tier="enterprise"), 600)
    spend(ap, attributes("plan", "globex", tier="enterprise"), 50)
    spend(solo, acme, 55)
    solo.admin("/v1/credit", {"attributes": acme, "policy": "plan", "amount": 25}, key="ticket-1")
    spend(solo, attributes("plan", "globex", tier="enterprise"), 6000)

    result = deployment.run_stripe_example(stripe, "--all-tiers")
    require(result.returncode == 0, result.stderr)

    # Stripe takes this event but its response is lost, so the ledger keeps it as unconfirmed.
    initech = attributes("plan", "initech", tier="free")
    spend(us, initech, 90)
    stripe.faults = [lambda form: stripe.create_event(form) and None]
    result = deployment.run_stripe_example(stripe, "--all-tiers")
    require(result.returncode == 1 and not stripe.faults, result.stderr)
    write_json(deployment.folder / "stripe/received.json", [event._asdict() for event in stripe.events])

    # Stripe has not heard of this usage.
    spend(ap, acme, 5)

    spend(us, attributes("subscription", "acme", billing_date="2025-11-17"), 20)
    spend(ap, attributes("subscription", "globex", billing_date="2026-01-31"), 31)

    # eu's share is 500, so other regions have to transfer the rest.
    prepaid = attributes("prepaid", "acme")
    spend(us, prepaid, 40)
    spend(ap, prepaid, 10)
    deployment.wait_until("eu has received a transfer", lambda: eu.check(prepaid, 900)["allowed"])
    spend(us, attributes("prepaid", "globex", tier="enterprise"), 3000)
    spend(eu, attributes("prepaid", "initech"), 100)
    eu.admin("/v1/credit", {"attributes": attributes("prepaid", "initech"), "policy": "prepaid", "amount": 400}, key="ticket-2")


def write_records(name: str, node: Node) -> dict[str, str]:
    """Writes the records that every kind of store gets, and returns the tokens of the open reservations."""
    for _ in range(PAGED):
        spend(node, attributes("regional", "grace"))
    spend(node, attributes("regional", "ada"), 7)
    spend(node, attributes("global", f"ada-{name}"), 7)
    spend(node, attributes("shaped", "ada"), 3)
    spend(node, attributes("trial", f"ada-{name}"), 5)
    spend(node, attributes("regional", "retried"), 4, key="order-1")
    spend(node, attributes("adapter", f"ada-{name}"), 6, limits=REQUEST_LIMITS)
    spend(node, attributes("adapter", f"mallory-{name}"), 10, limits=REQUEST_LIMITS)
    deny(node, attributes("adapter", f"mallory-{name}"), limits=REQUEST_LIMITS)

    # This count is too large for Redis's compact records.
    spend(node, attributes("llm", f"large-{name}"), costs={"tokens": 5_000_000_000})

    # A ban that stays, and one that a reset has lifted.
    for user in (f"mallory-{name}", f"pardoned-{name}"):
        node.send("/v1/report", {"attributes": attributes("login", user), "cost": 3})
        deny(node, attributes("login", user))
        deny(node, attributes("login", user))
    node.admin("/v1/reset", {"attributes": attributes("login", f"pardoned-{name}"), "policy": "login", "limit": "guesses"})

    for on_expiry in ("refund", "charge"):
        reserve(node, attributes("llm", f"expired-{name}"), 1, costs={"tokens": 300}, ttl_ms=1_200_000, on_expiry=on_expiry)
    paged = [reserve(node, attributes("llm", f"busy-{name}"), 1, costs={"tokens": 10}) for _ in range(PAGED)]
    stream = reserve(node, attributes("llm", f"stream-{name}"), 1, costs={"tokens": 800})
    return {
        "paged": paged[0],
        "stream": node.send("/v1/settle", {"reservation": stream, "costs": {"tokens": 200}, "final": False})["reservation"],
        "strict": reserve(node, attributes("prepaid", f"job-{name}"), 80),
        "slot": spend(node, attributes("jobs", "ada"))["reservation"],
    }


def write_overrides(node: Node) -> None:
    node.cli("override", "set", "api_key=stolen", "--block", "--note", "leaked in a screenshot")
    node.cli("override", "set", "ip=192.0.2.0/24", "--block")
    node.cli("override", "set", "customer=hooli", "--policy", "plan", "--tier", "pro")
    node.cli("override", "set", "customer=umbrella", "--policy", "plan", "--quota", "monthly=20")
    node.cli("override", "set", "customer=wayne", "--policy", "plan", "--quota", "monthly=unlimited")
    node.cli("override", "set", "customer=stark", "--policy", "plan", "--at-least", "monthly=3000", "--for", "3d")
    node.cli("override", "set", "api_key=forgiven", "--block")


def write_queues(deployment: Deployment) -> None:
    """Leaves events and webhooks that were delivered, that have failed, and that are waiting for the receiver."""
    eu = deployment.nodes["eu"]
    receiver = deployment.receiver

    def count_webhooks(state: str) -> int:
        return sum(sender["queue"][state] for sender in eu.admin("/v1/webhooks"))

    def send_webhook(sender: str, delivery: str) -> None:
        require(deployment.send_webhook(sender, delivery) == 202, "a webhook was rejected")
        deployment.wait_until("the webhook is forwarded", lambda: receiver.received(f"/{sender}", delivery))

    def raise_events(prefix: str) -> None:
        for name, node in deployment.nodes.items():
            spend(node, attributes("alerts", f"{prefix}-{name}"), 85)
        deployment.wait_until("events arrive", lambda: all(receiver.received("/events", f"{prefix}-{name}") for name in NODES))

    raise_events("notified")
    send_webhook("github", "delivered")

    receiver.status = 400
    send_webhook("github", "failed")

    receiver.status = 503
    raise_events("queued")
    for sender in SENDERS:
        send_webhook(sender, "waiting")
    deployment.wait_until("the queues have settled", lambda: count_webhooks("waiting") == 3 and count_webhooks("failed") == 1)

    events = {json.loads(event.body)["data"]["labels"]["customer"]: event for event in receiver.received("/events", "queued")}
    write_json(deployment.folder / "event-ids.json", {name: events[f"queued-{name}"].headers["webhook-id"] for name in NODES})


def write_march(deployment: Deployment, stripe: StandIn) -> None:
    folder = deployment.folder
    eu = deployment.nodes["eu"]
    solo = deployment.nodes["solo"]

    write_bills(deployment, stripe)
    write_json(folder / "reservations.json", {name: write_records(name, node) for name, node in deployment.nodes.items()})
    write_queues(deployment)

    # The backup has one override that is removed afterwards.
    write_overrides(eu)
    write_overrides(solo)
    (folder / "overrides.json").write_text(eu.cli("override", "list", "--json"))
    eu.cli("override", "remove", "api_key=forgiven", "--block")
    solo.cli("override", "remove", "api_key=forgiven", "--block")

    eu.cli("export", "--policy", "plan", "--out", "export.jsonl")
    eu.cli("export", "--policy", "plan", "--out", "export.csv")
    solo.cli("export", "--policy", "plan", "--out", "solo-export.jsonl")

    # Nodes write rankings and denials in the background.
    def has_denials(name: str) -> bool:
        return sum(entry["count"] for entry in deployment.nodes[name].denials("login", f"mallory-{name}")) == 2

    deployment.wait_until("the denials are stored", lambda: all(map(has_denials, NODES)))
    deployment.wait_until("the callers are ranked", lambda: len(eu.admin("/v1/top?policy=plan")["callers"]) == 3)


def write_canary_cache(deployment: Deployment) -> None:
    """Caches a running canary that doubles a quota, and then removes the source."""
    source = deployment.folder / "policies.d"
    policies = (deployment.folder / "api.toml").read_text()
    source.mkdir()
    (source / "api.toml").write_text(policies)
    deployment.start("canary")

    node = deployment.nodes["canary"]
    (source / "api.toml").write_text(policies.replace("quota = 100", "quota = 200"))
    deployment.wait_until("the canary is waiting", lambda: node.admin("/v1/policies")["canary"])
    node.cli("policy", "canary", "start")
    deployment.wait_until("the canary is cached", lambda: "running" in (deployment.folder / "canary.policies.json").read_text().lower())

    deployment.stop_nodes()
    shutil.rmtree(source)


def write_row_cache(deployment: Deployment) -> None:
    """Caches a row with each column, and the deletion of a row."""
    home = Path(deployment.enter_context(tempfile.TemporaryDirectory()))
    port = free_port()
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    options: dict[str, Any] = {"cwd": home, "env": {"PATH": ":".join([*map(str, installed), os.environ["PATH"]])}}
    # PostgreSQL refuses to run as root.
    if os.getuid() == 0:
        shutil.chown(home, "nobody")
        options["user"] = "nobody"

    def sql(statements: str) -> str:
        return str(run("psql", "-h", "127.0.0.1", "-p", port, "-U", "test", "-d", "postgres", "-c", statements, **options))

    run("initdb", "-D", "data", "-U", "test", "--auth", "trust", "--no-sync", **options)
    server = spawn(deployment, "postgres", "-D", "data", "-h", "127.0.0.1", "-p", port, "-k", home, **options)
    deployment.callback(server.wait)
    deployment.callback(server.send_signal, signal.SIGINT)
    deployment.wait_until("PostgreSQL is ready", lambda: sql("SELECT 1"))
    sql((ROOT / "config/rate_limits.sql").read_text())
    sql("""INSERT INTO rate_limits (policy, client, tier, quotas, until, anchor) VALUES
        ('api', 'pro', 'pro', NULL, NULL, '2025-11-17'),
        ('api', 'custom', NULL, '{"monthly": 777}', '2026-04-01', NULL),
        ('api', 'expired', 'pro', NULL, '2026-03-01 12:20Z', NULL),
        ('api', 'blocked', NULL, '{"monthly": 0}', NULL, NULL),
        ('api', 'deleted', 'pro', NULL, NULL, NULL)""")

    def count_cached_lines() -> int:
        return sum(len(cache.read_text().splitlines()) for cache in deployment.folder.rglob("*.rows"))

    deployment.environment["POSTGRES"] = f"127.0.0.1:{port}"
    deployment.start("rows")
    deployment.wait_until("the rows are cached", lambda: count_cached_lines() == 5)
    sql("DELETE FROM rate_limits WHERE client = 'deleted'")
    deployment.wait_until("the deletion is cached", lambda: count_cached_lines() == 6)
    deployment.stop_nodes()


def write_loss(deployment: Deployment) -> None:
    """Wipes a month's usage, which puts that month on the list of losses."""
    (deployment.folder / "customers.csv").write_text("api_key,customer,tier,quota.monthly\nk1,acme,pro,\nk2,globex,pro,777\n")
    deployment.start("eu")
    spend(deployment.nodes["eu"], {"api_key": "k1"}, 300)
    deployment.wait_until("the usage is exported", lambda: deployment.nodes["eu"].export("plan", "monthly"))

    deployment.redis("eu", "FLUSHALL")
    export = deployment.nodes["eu"].admin_port, "/v1/export", None, deployment.nodes["eu"].authorization("admin-token")
    deployment.wait_until("the loss is known", lambda: request(*export)[0] == 409)
    stop_and_save(deployment, ["eu"])


def write_outage(deployment: Deployment) -> None:
    """Stops a node while Redis is down, so that only its state directory has some usage and the customers."""
    deployment.start("eu")
    node = deployment.nodes["eu"]
    spend(node, {"api_key": "k1"}, 100)
    token = reserve(node, {"api_key": "k1"}, 50)
    deployment.wait_until("the labels are stored", lambda: node.export("plan", "monthly"))

    deployment.redis("eu", "SHUTDOWN", "SAVE")
    for response in (node.check({"api_key": "k1"}, 20), node.check({"api_key": "k2"}, 7)):
        require(response["allowed"] and response["degraded"], response)
    require(node.send("/v1/settle", {"reservation": token, "actual": 3})["degraded"], "the settlement was not queued")
    deployment.stop_nodes()
    (deployment.folder / "customers.csv").unlink()


def write_days(deployment: Deployment, tier: str, units: int) -> None:
    """Adds a day to acme's bill of February."""
    for node in deployment.nodes.values():
        spend(node, {"customer": "acme", "tier": tier}, units)


def write_reset(deployment: Deployment) -> None:
    """Resets usage that an export has, and leaves a block and an idempotency key."""
    for name, node in deployment.nodes.items():
        globex = {"customer": "globex", "tier": "pro"}
        spend(node, globex, 500)
        node.cli("export", "--policy", "plan", "--out", f"{name}-export.jsonl")
        node.admin("/v1/reset", {"attributes": globex, "policy": "plan", "limit": "monthly"})
        spend(node, globex, 300)

        spend(node, {"customer": "retried", "tier": "pro"}, 4, key="order-1")
        node.cli("override", "set", "customer=unpaid", "--block")


def write_invoices(folder: Path) -> None:
    steps: list[tuple[datetime, Callable[[Deployment], None]]] = [
        (FEBRUARY - timedelta(days=1), partial(write_days, tier="basic", units=1200)),
        (FEBRUARY, partial(write_days, tier="pro", units=700)),
        (MARCH, write_reset),
    ]
    for start, write in steps:
        with Deployment(folder, start) as deployment:
            deployment.start("eu", "solo")
            write(deployment)
            stop_and_save(deployment, ["eu"])


def write_setup_folder(folder: Path) -> None:
    # `setup` keeps the secrets that it finds, so no random ones are committed.
    (folder / "setup").mkdir()
    shutil.copy(folder / "secret", folder / "setup")
    for role in ("admin", "read", "service", "check"):
        (folder / f"setup/{role}-token").write_text(f"{role}-token-for-tests-only\n")

    options = ["--out", "setup", "--redis", "redis://redis.{region}.example:6379", "--policies", "api.toml"]
    run(PROGRAM, "setup", *options, "eu=192.0.2.1", "us=192.0.2.2", cwd=folder)

    # The inventory has the path of this build, and the manifest has the inventory's hash.
    inventory, manifest = folder / "setup/inventory.yaml", folder / "setup/generated.sha256"
    before = inventory.read_bytes()
    after = before.replace(bytes(PROGRAM), b"/usr/local/bin/tidegate")
    inventory.write_bytes(after)
    manifest.write_text(manifest.read_text().replace(sha256(before).hexdigest(), sha256(after).hexdigest()))


def main() -> None:
    version = run(PROGRAM, "--version").split()[1]
    release = RELEASES / ".".join(version.split(".")[:2])
    settings = release / "settings"
    if (release / "data").exists():
        sys.exit(f"error: {release / 'data'} exists, and a release's data is never rewritten")
    if not settings.exists():
        sys.exit(f"error: {settings} is missing; copy it from the previous release")

    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(shutil.copytree(settings, Path(temporary, "release")))
        received: list[Any] = []
        for start, write in ((FEBRUARY, write_february), (MARCH, write_march)):
            with Deployment(folder, start) as deployment:
                stripe = StandIn(deployment.now())
                stripe.customers["cus_initech"] = {}
                stripe.events = received
                deployment.serve(stripe)
                deployment.start(*NODES)
                write(deployment, stripe)
                stop_and_save(deployment)

        for write_cache in (write_canary_cache, write_row_cache):
            with Deployment(folder, MARCH) as deployment:
                write_cache(deployment)
        for start, write_region in ((FEBRUARY, write_loss), (MARCH, write_outage)):
            with Deployment(folder / "outage", start) as deployment:
                write_region(deployment)
        write_invoices(folder / "invoices")
        write_setup_folder(folder)

        for setting in filter(Path.is_file, settings.rglob("*")):
            (folder / setting.relative_to(settings)).unlink()
        shutil.copytree(folder, release / "data", ignore=shutil.ignore_patterns("*.log", "*.lock"))
    print(f"Wrote {release.relative_to(ROOT)}/data")


if __name__ == "__main__":
    main()

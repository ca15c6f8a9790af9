"""Runs examples/stripe/send_usage.py as a process, with the real SDK, against the stand-in for Stripe."""

import json
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta

import pytest
from stand_in import API_KEY, DAY, HOUR, StandIn, error
from testbed import PROGRAM, ROOT, first_free_port, request, run, spawn, wait_until

EXAMPLE = ROOT / "examples/stripe/send_usage.py"
PAGE = ROOT / "docs/recipes/stripe.md"
# Runs the example at the stand-in's time. Telemetry would write to the home directory.
LAUNCHER = """
import runpy, sys, time, stripe
stripe.enable_telemetry = False
now = float(sys.argv.pop(1))
time.time = lambda: now
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
# Each call exports from the next prepared state, and the last state repeats. `None` in place of rows is a failure.
# A state with `lost` needs --allow-evictions.
FAKE_TIDEGATE = """
import json, sys
from pathlib import Path

option = lambda name: sys.argv[sys.argv.index(name) + 1]
states = json.loads(Path("exports.json").read_text())
Path("exports.json").write_text(json.dumps(states[1:] or states))
rows = states[0][option("--window")]
if rows is None:
    sys.exit("region us is missing")
if states[0].get("lost") and "--allow-evictions" not in sys.argv:
    sys.exit("usage was lost")
Path(option("--out")).write_text("".join(json.dumps(row) + "\\n" for row in rows))
"""


def at(date):
    return int(datetime.fromisoformat(date).replace(tzinfo=UTC).timestamp())


NOVEMBER = ("2026-11-17", "2026-12-17")
DECEMBER = ("2026-12-17", "2027-01-17")
JANUARY = ("2027-01-17", "2027-02-17")


def row(used, period=DECEMBER, customer="acme", tier="pro", **fields):
    start, end = period
    return {
        "id": customer.encode().hex().zfill(32),
        "labels": {"customer": customer, "tier": tier},
        "used": used,
        "regions": {"eu": used},
        "window_start": f"{start}T00:00:00Z",
        "window_end": f"{end}T00:00:00Z",
        "window_id": int(start.replace("-", "")),
        "policy": "plan",
        "limit": "monthly",
        "quota": 1000,
        "credit": 0,
        "final": False,
        "fingerprint": "5d1c0b7e9a3f4c62",
        **fields,
    }


class Billing:
    """The example's working directory, with a fake `tidegate` and a stand-in."""

    def __init__(self, directory, stripe):
        self.directory = directory
        self.stripe = stripe
        self.process = None
        self.tiers = ["--paid-tiers", "pro", "enterprise", "--free-tiers", "free", "trial"]
        self.tidegate = directory / "tidegate"
        self.tidegate.write_text(f"#!{sys.executable}{FAKE_TIDEGATE}")
        self.tidegate.chmod(0o755)
        self.map_customers(acme="cus_acme", globex="cus_globex")

    def map_customers(self, **customers):
        (self.directory / "customers.json").write_text(json.dumps(customers))

    def export(self, *current, previous=(), lost=False):
        self.export_in_turn({"current": current, "previous": previous, "lost": lost})

    def export_in_turn(self, *states):
        (self.directory / "exports.json").write_text(json.dumps(states))

    def run(self, *options, status=0):
        """Runs the example, checks its exit status and returns its output."""
        environment = {
            "PATH": f"{self.directory}:{os.environ['PATH']}",
            "TMPDIR": str(self.directory),
            "STRIPE_API_KEY": API_KEY,
            "STRIPE_API_BASE": f"http://127.0.0.1:{self.stripe.server_port}",
        }
        command = [sys.executable, "-c", LAUNCHER, self.stripe.now, EXAMPLE, *self.tiers, *options]
        with ExitStack() as stack:
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
            process = self.process = spawn(stack, *command, cwd=self.directory, env=environment, **pipes)
            output = process.communicate(timeout=120)[0]
        assert process.returncode == status, output
        return output

    def crash(self, is_delivered):
        """Kills a run while its first event is in flight."""

        def kill(form):
            if is_delivered:
                self.stripe.create_event(form)
            self.process.kill()

        self.stripe.faults = [kill]
        self.run(status=-signal.SIGKILL)

    def send(self, *rows):
        """Runs the example once for each row."""
        for row in rows:
            self.export(row)
            self.run()

    def repair(self, start, **values):
        """Runs the recipe's SQL statement that begins with `start`."""
        statement = re.search(f'"({start} .*)"', PAGE.read_text())[1]
        for name, value in values.items():
            statement = statement.replace(name, value)
        with closing(sqlite3.connect(self.directory / "ledger.sqlite")) as ledger, ledger:
            ledger.execute(statement)

    def invoice(self, period=DECEMBER, customer="cus_acme"):
        return self.stripe.invoice(customer, *map(at, period))

    def values(self):
        return [event.value for event in self.stripe.events]


@pytest.fixture
def billing(tmp_path):
    with StandIn(at("2026-12-20")) as stripe:
        threading.Thread(target=stripe.serve_forever, args=[0.01], daemon=True).start()
        billing = Billing(tmp_path, stripe)
        billing.run("--init")
        yield billing
        stripe.shutdown()


def test_repeated_runs_send_only_new_usage(billing):
    billing.export(row(100))
    assert billing.run() == ""
    billing.run()
    billing.stripe.now += 2 * DAY
    billing.run()
    billing.export(row(130))
    billing.run()
    assert billing.values() == [100, 30]


def test_runs_missed_within_the_grace_period_reach_the_right_invoice(billing):
    billing.export(row(100))
    billing.run()
    billing.stripe.now = at("2027-01-18T12:00")
    billing.export(row(7, JANUARY), previous=[row(900, final=True)])
    billing.run()
    assert (billing.invoice(DECEMBER), billing.invoice(JANUARY)) == (900, 7)


def test_runs_missed_beyond_the_grace_period_reach_the_next_invoice(billing):
    billing.export(row(100))
    billing.run()
    billing.stripe.now = at("2027-01-25")
    billing.export(row(7, JANUARY), previous=[row(900, final=True)])
    assert "800 late units" in billing.run()
    assert (billing.invoice(DECEMBER), billing.invoice(JANUARY)) == (100, 807)


@pytest.mark.parametrize("is_delivered", [True, False])
def test_interrupted_run_is_completed_once(billing, is_delivered):
    billing.export(row(100), row(40, customer="globex"))
    billing.crash(is_delivered)
    billing.stripe.now += 22 * HOUR
    billing.export(row(130), row(40, customer="globex"))
    billing.run()
    assert (billing.invoice(), billing.invoice(customer="cus_globex")) == (130, 40)


@pytest.mark.parametrize("is_delivered", [True, False])
def test_retry_after_a_day_waits_for_the_operator(billing, is_delivered):
    billing.export(row(100))
    billing.crash(is_delivered)
    billing.stripe.now += 25 * HOUR
    billing.export(row(130), row(40, customer="globex"))
    output = billing.run(status=1)
    assert (billing.invoice(), billing.invoice(customer="cus_globex")) == (130 if is_delivered else 30, 40)

    # Resolve it with the statements in the recipe.
    identifier = re.search(r"too late.*'identifier': '([\w-]+)'", output)[1]
    billing.repair("UPDATE events" if is_delivered else "DELETE FROM events", IDENTIFIER=identifier)
    billing.run()
    assert billing.invoice() == 130


@pytest.mark.parametrize("response", [None, error(500, "Internal error")])
def test_lost_response_is_not_billed_twice_even_if_a_retry_is_rejected(billing, response):
    billing.export(row(100))
    billing.stripe.faults = [lambda form: billing.stripe.create_event(form) and response, lambda _: error(429, "Slow down")]
    billing.run(status=1)
    billing.run(status=1)
    billing.run()
    assert billing.values() == [100]


def test_rejection_and_long_outage_need_no_operator(billing):
    billing.export(row(100))
    billing.stripe.faults = [lambda _: error(429, "Slow down")]
    billing.run(status=1)
    billing.stripe.is_down = True
    billing.run(status=1)
    billing.stripe.is_down = False
    billing.stripe.now += 3 * DAY
    billing.run()
    assert billing.values() == [100]


def test_overlapping_run_sends_nothing(billing):
    outputs = []

    def overlap(form):
        outputs.append(billing.run(status=1))
        return billing.stripe.create_event(form)

    billing.export(row(100), row(40, customer="globex"))
    billing.stripe.faults = [overlap]
    billing.run()
    assert "another run" in outputs[0]
    assert sorted(billing.values()) == [40, 100]


def test_two_periods_in_one_month_are_each_billed_once(billing):
    moved = ("2026-12-22", "2027-01-22")
    billing.export(row(100))
    billing.run()
    billing.stripe.now = at("2026-12-23")
    billing.export(row(100), row(30, moved))
    billing.run()
    billing.stripe.now = at("2027-01-18")
    billing.export(row(50, moved), previous=[row(100, final=True)])
    billing.run()
    billing.stripe.now = at("2027-01-23")
    billing.export(previous=[row(100, final=True), row(60, moved, final=True)])
    billing.run()
    assert (billing.invoice(("2026-12-17", "2026-12-22")), billing.invoice(moved)) == (100, 60)


def test_period_that_ends_between_the_exports_is_billed_once(billing):
    billing.export(row(100))
    billing.run()
    billing.stripe.now = at("2027-01-17")
    billing.export_in_turn({"current": [row(120)], "previous": []}, {"current": [], "previous": [row(125)]})
    billing.run()
    assert billing.values() == [100, 25]
    assert billing.invoice() == 125


def test_reservations_and_credits_are_not_billed(billing):
    billing.export(row(1000, reserved={"eu": 40, "us": 60}), row(0, customer="globex", credit=500))
    billing.run()
    billing.export(row(930))
    billing.run()
    billing.export(row(1400, credit=500, credits={"9f3a01bc": 500}))
    billing.run()
    assert billing.values() == [900, 30, -30]


def test_refunds_and_resets_are_subtracted(billing):
    billing.send(row(100), row(80), row(0), row(100))
    assert billing.values() == [100, -20, -80, 100]


def test_reset_erases_free_usage_too(billing):
    billing.send(row(1000, tier="free"), row(0), row(600))
    assert billing.values() == [600]


def test_missing_row_is_not_a_refund(billing):
    billing.send(row(100))
    billing.export()
    billing.run()
    billing.send(row(130))
    assert billing.values() == [100, 30]


def test_period_is_lowered_only_within_72_hours_of_its_end(billing):
    billing.send(row(100))
    billing.stripe.now = at("2027-01-17") + 72 * HOUR
    billing.export(previous=[row(90)])
    billing.run()

    billing.stripe.now += 1
    billing.export(previous=[row(0)])
    assert "90 units too many" in billing.run()
    assert billing.run() == ""
    billing.export(previous=[row(95)])
    billing.run()
    assert billing.values() == [100, -10, 5]


def test_refund_that_an_outage_delays_beyond_72_hours_is_not_sent(billing):
    billing.send(row(100))
    billing.stripe.now = at("2027-01-18")
    billing.stripe.is_down = True
    billing.export(previous=[row(90)])
    billing.run(status=1)
    billing.stripe.now = at("2027-01-21")
    billing.stripe.is_down = False
    billing.run()
    assert billing.values() == [100]


def test_export_after_a_loss_needs_the_option_and_lowers_nothing(billing):
    billing.export(row(100), row(40, customer="globex"))
    billing.run()
    billing.export(row(10), row(45, customer="globex"), lost=True)
    assert "usage was lost" in billing.run(status=1)
    assert sorted(billing.values()) == [40, 100]
    billing.run("--allow-evictions")
    assert billing.values()[2:] == [5]

    # The option has no effect on an export that does not need it.
    billing.export(row(100), row(42, customer="globex"))
    billing.run("--allow-evictions")
    assert billing.values()[2:] == [5, -3]


def test_period_that_was_incomplete_is_never_lowered(billing):
    billing.export(row(100), row(40, customer="globex"))
    billing.run()
    billing.export(row(10, incomplete=True), row(30, customer="globex"))
    assert "only increases" in billing.run()
    assert billing.run() == ""
    billing.send(row(20), row(105))
    assert billing.values()[2:] == [-10, 5]


def test_period_is_never_lowered_after_its_count_restarts(billing):
    old, new = {"count_id": "plan/monthly@0123abcd"}, {"count_id": "plan/monthly@4567cdef"}
    # Rows of earlier releases have no `count_id`, which is no restart.
    billing.send(row(1000), row(950, **old), row(900))
    assert billing.values() == [1000, -50, -50]
    billing.export(row(300, **new))
    assert "only increases" in billing.run()
    billing.send(row(310, **new), row(905, **new))
    assert billing.values()[3:] == [5]


def test_free_customer_needs_no_stripe_customer_and_is_not_billed_on_subscribing(billing):
    billing.map_customers()
    billing.export(row(500, tier="free"))
    assert billing.run() == ""
    billing.map_customers(acme="cus_acme")
    billing.export(row(500, tier="free"), row(10, ("2026-12-20", "2027-01-20")))
    billing.run()
    assert billing.values() == [10]


@pytest.mark.parametrize(
    ("rows", "values"),
    [
        pytest.param([row(200, tier="trial"), row(500, tier="free"), row(510), row(530, tier="enterprise")], [10, 20], id="upgrade"),
        pytest.param([row(300), row(350, tier="free"), row(400, tier="free"), row(420)], [300, 20], id="downgrade and return"),
        pytest.param([row(300), row(350, tier="free"), row(280, tier="free")], [300, -20], id="refund after a downgrade"),
        pytest.param([row(500, tier="free"), row(5, tier="free", incomplete=True), row(510)], [10], id="restored free usage"),
        pytest.param([row(500, tier="free"), row(600, labels=None), row(610)], [10], id="labels go missing"),
    ],
)
def test_only_usage_in_a_paid_tier_is_sent(billing, rows, values):
    billing.send(*rows)
    assert billing.values() == values


def test_unsent_usage_is_still_owed_after_a_downgrade(billing):
    billing.stripe.is_down = True
    billing.export(row(300))
    billing.run(status=1)
    billing.stripe.is_down = False
    billing.send(row(350, tier="free"))
    assert billing.values() == [300]


def test_forgotten_tier_fails_the_run_and_is_sent_once_it_is_named(billing):
    billing.send(row(50, tier="free"))
    billing.export(row(350, tier="team"), row(7, customer="globex"))
    assert "['team'] was not sent" in billing.run(status=1)
    assert billing.values() == [7]
    billing.run("--paid-tiers", "pro", "team")
    assert billing.values() == [7, 300]

    # What was sent is not refunded if the tier becomes free.
    billing.run("--free-tiers", "free", "team")
    assert billing.values() == [7, 300]


@pytest.mark.parametrize(("later_tier", "invoiced"), [("free", 300), ("pro", 350)])
def test_forgotten_tier_is_owed_after_the_customer_has_left_it(billing, later_tier, invoiced):
    for usage in (row(300, tier="team"), row(350, tier=later_tier)):
        billing.export(usage)
        billing.run(status=1)
    billing.run("--paid-tiers", "pro", "team")
    assert billing.invoice() == invoiced

    # The tier is then retired.
    billing.run()
    assert billing.invoice() == invoiced


def test_usage_without_a_tier_needs_all_tiers(billing):
    billing.export(row(100, labels={"customer": "acme"}), row(7, customer="visitor", labels={"customer": "visitor"}))
    [line] = billing.run(status=1).splitlines()
    assert "100 units have no tier" in line
    assert billing.values() == []

    billing.tiers = ["--all-tiers"]
    billing.map_customers(acme="cus_acme", visitor="cus_globex")
    billing.send(row(100, labels={"customer": "acme"}), row(90, labels={"customer": "acme"}))
    assert (billing.invoice(), billing.invoice(customer="cus_globex")) == (90, 7)


@pytest.mark.parametrize(("repair", "values"), [("UPDATE periods", [70]), ("DELETE FROM periods", [])])
def test_unsent_usage_in_a_ledger_without_tiers_is_not_assumed_to_be_paid(billing, repair, values):
    path = shutil.copy(ROOT / "tests/stored/releases/0.5/data/stripe/ledger.sqlite", billing.directory)
    current = f"{row(0)['id']}/20261217"
    with closing(sqlite3.connect(path)) as ledger, ledger:
        ledger.execute("UPDATE events SET confirmed = 1")
        periods = [(current, at("2027-01-17"), 500), ("expired", at("2026-10-17"), 70)]
        ledger.executemany("INSERT INTO periods VALUES (?, 'acme', ?, ?)", periods)

    billing.export(row(500, tier="free"))
    [line] = billing.run(status=1).splitlines()
    assert "expired: 70 units have no tier" in line
    billing.repair(repair, PERIOD="expired")
    billing.run()
    assert billing.values() == values


def test_expired_period_is_not_refunded(billing):
    billing.export(row(100))
    billing.run()
    billing.stripe.now = at("2027-02-17")
    billing.export()
    billing.run()
    assert billing.values() == [100]


def test_failed_export_refunds_nothing_and_does_not_delay_retries(billing):
    billing.export(row(100))
    billing.crash(is_delivered=False)
    billing.export(previous=None)
    assert "region us is missing" in billing.run(status=1)
    assert billing.values() == [100]


@pytest.mark.parametrize(
    ("fields", "customer"),
    [({"labels": None}, "cus_acme"), ({"window_end": None}, "cus_acme"), ({}, None), ({}, "cus_typo"), ({}, "cus_deleted")],
)
def test_unidentified_usage_is_reported_and_blocks_nobody_else(billing, fields, customer):
    billing.map_customers(acme=customer, globex="cus_globex")
    billing.export(row(100, **fields), row(40, customer="globex"))
    assert row(100)["id"] in billing.run(status=1)
    assert billing.values() == [40]

    billing.map_customers(acme="cus_acme", globex="cus_globex")
    billing.export(row(100), row(40, customer="globex"))
    billing.run()
    assert billing.values() == [40, 100]


def test_period_is_not_split_between_stripe_customers(billing):
    billing.export(row(100))
    billing.run()
    billing.map_customers(acme="cus_globex")
    billing.export(row(130))
    assert "was billed to cus_acme" in billing.run(status=1)
    assert billing.values() == [100]


def test_periods_that_ended_before_init_are_not_billed(billing):
    billing.export(row(100), previous=[row(900, NOVEMBER, final=True)])
    billing.run()
    assert billing.values() == [100]


def test_unsafe_setups_are_rejected(billing):
    billing.export(row(100, ("2026-12-20", "2026-12-21")))
    assert "not monthly" in billing.run(status=1)

    billing.export(row(100))
    assert "is missing" in billing.run("--ledger", "lost.sqlite", status=1)
    assert "already exists" in billing.run("--init", status=1)
    assert "unreachable region" in billing.run("--allow-missing", status=2)
    meter = billing.stripe.meter
    for change in ({"default_aggregation": {"formula": "last"}}, {"event_time_window": "hour"}):
        billing.stripe.meter = meter | change
        assert "sum formula" in billing.run(status=1)
    for setting in ("customer_mapping", "value_settings"):
        billing.stripe.meter = meter | {setting: {"event_payload_key": "other"}}
        assert "payload keys" in billing.run(status=1)

    billing.stripe.meter = meter
    assert "with spaces" in billing.run("--paid-tiers", "pro,enterprise", status=2)
    assert "both paid and free" in billing.run("--free-tiers", "pro", status=2)
    billing.tiers = []
    assert "both paid and free" in billing.run("--all-tiers", "--free-tiers", "trial", status=2)
    assert "name the tiers" in billing.run(status=2)
    assert billing.values() == []


def test_real_node_with_a_billing_date_that_changes(billing):
    billing.tidegate.unlink()
    billing.tidegate.symlink_to(PROGRAM)
    # Below the ephemeral ports, and above those of `tidegate dev`.
    port = first_free_port(range(18_900, 19_000, 10), 10)
    options = ["--url", f"http://127.0.0.1:{port + 2}", "--policy", "plan", "--limit", "monthly"]
    # Both periods began within the last week, so neither ends during the test.
    old_date, new_date = (f"2026-03-{(datetime.now(UTC) - timedelta(days)).day:02}" for days in (5, 1))

    def use(cost, billing_date):
        attributes = {"customer": "acme", "tier": "pro", "billing_date": billing_date}
        status, text = request(port, "/v1/check", {"attributes": attributes, "cost": cost})
        assert status == 200, text

    def exported():
        return [json.loads(line) for line in run(PROGRAM, "export", *options).splitlines()]

    def send(*expected):
        is_exported = lambda: sorted(row["used"] for row in exported() if row["labels"]) == sorted(expected)
        wait_until("the usage is exported", is_exported, retry_on=RuntimeError, details=exported)
        billing.stripe.now = int(time.time())
        billing.run(*options)

    with ExitStack() as stack:
        log = billing.directory / "node.log"
        policies = ROOT / "config/saas-plans.example.toml"
        command = [PROGRAM, "dev", "--regions", "eu", "--base-port", port, "--policies", policies]
        spawn(stack, *command, log=log, env={**os.environ, "TMPDIR": str(billing.directory)}, start_new_session=True)
        wait_until("the node is ready", lambda: "Tidegate is ready" in log.read_text(), details=log.read_text)

        (billing.directory / "ledger.sqlite").unlink()
        billing.stripe.now = int(time.time())
        billing.run("--init")
        use(100, old_date)
        send(100)
        use(20, old_date)
        use(30, new_date)
        send(120, 30)
        send(120, 30)

    assert sorted(billing.values()) == [20, 30, 100]
    assert {event.customer for event in billing.stripe.events} == {"cus_acme"}


@pytest.mark.parametrize("new_hash_key", [{}, {"fingerprint": "0123456789abcdef"}])
def test_a_period_is_billed_once_when_its_id_changes(billing, new_hash_key):
    moved = {"id": "f" * 32, **new_hash_key}
    billing.send(row(800), row(800, **moved), row(900, **moved))
    assert billing.values() == [800, 100]


def test_a_new_id_without_an_import_is_no_refund(billing):
    moved = {"id": "f" * 32, "fingerprint": "0123456789abcdef"}
    billing.send(row(800), row(5, **moved), row(805, **moved))
    assert billing.values() == [800, 5]


def test_a_customer_can_have_several_ids_at_once(billing):
    billing.send(row(800))
    billing.export(row(800), row(30, id="f" * 32))
    billing.run()
    assert billing.values() == [800, 30]


def test_a_new_ledger_can_send_only_overage(billing):
    billing.tiers = ["--all-tiers", "--ledger", "overage.sqlite"]
    billing.run("--init", "--overage")
    billing.send(row(1300, overage=300), row(2200, overage=450, credit=50), row(9000, overage=450, tier="enterprise"))
    assert billing.values() == [300, 150]

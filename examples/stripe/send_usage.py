#!/usr/bin/env python3
"""Sends the usage of one monthly limit to a Stripe meter. Run it every hour; see docs/recipes/stripe.md.

Each event is the difference between a period's billable usage and what a SQLite ledger says was sent for it.
"""

import argparse
import fcntl
import json
import os
import sqlite3
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import stripe

HOUR = 3600
RETRY_SECONDS = 23 * HOUR  # Stripe only promises to remember an identifier for 24 hours.
GRACE_SECONDS = 72 * HOUR  # After this, a period's invoice is final.
BACKDATE_SECONDS = 48 * HOUR  # With the retries, this fits in the grace period.
MIN_MONTH_SECONDS = 27 * 24 * HOUR  # February, less a margin for daylight saving time and clock skew.
SCHEMA = """
    CREATE TABLE setup AS SELECT {now} AS created;
    CREATE TABLE periods (period TEXT PRIMARY KEY, name TEXT, window_end INTEGER, billable INTEGER);
    CREATE TABLE events (identifier TEXT PRIMARY KEY, period TEXT, customer TEXT, value INTEGER,
                         timestamp INTEGER, created INTEGER, confirmed INTEGER DEFAULT 0);
    CREATE INDEX events_by_period ON events (period);
"""
# Brings SCHEMA to version 1. `unpaid` has the part of a period's usage that was counted in each unpaid tier.
MIGRATION = """
    BEGIN;
    ALTER TABLE periods ADD COLUMN tier TEXT;
    ALTER TABLE periods ADD COLUMN incomplete INTEGER DEFAULT 0;
    ALTER TABLE periods ADD COLUMN count_id TEXT;
    CREATE TABLE unpaid (period TEXT, tier TEXT, units INTEGER, PRIMARY KEY (period, tier));
    PRAGMA user_version = 1;
    COMMIT;
"""
# Brings that to version 2. `measure` is the field of an export that the ledger sends.
MIGRATION_2 = """
    BEGIN;
    ALTER TABLE setup ADD COLUMN measure TEXT DEFAULT 'used';
    PRAGMA user_version = 2;
    COMMIT;
"""
# A customer's periods that were recorded under other IDs, the one with the closest usage first.
UNDER_OTHER_IDS = """
    SELECT period, billable FROM periods WHERE name = ? AND period LIKE '%/' || ?
    ORDER BY abs(billable - ?)
"""
UNSENT = """
    SELECT period, name, tier, window_end, billable - coalesce(sum(value), 0) AS unsent, max(customer) AS billed
    FROM periods LEFT JOIN events USING (period)
    WHERE window_end IS NULL OR window_end > (SELECT created FROM setup)
    GROUP BY period HAVING unsent != 0
"""
# Tidegate still has the periods that ended less than a month ago, so their usage can still be sent.
UNPAID_TIERS = """
    SELECT DISTINCT unpaid.tier FROM unpaid JOIN periods USING (period)
    WHERE units > 0 AND coalesce(window_end > ?, true) ORDER BY 1
"""

Row = dict[str, Any]
IsPaid = Callable[[str | None], bool]


class BillingError(Exception):
    """Usage that cannot be billed until an operator steps in."""


def export(options: list[str], allow_evictions: bool) -> Iterator[tuple[Row, bool]]:
    """Yields each row, and whether its export only succeeded with --allow-evictions."""
    # Current comes first, so that a period that ends in between is in both exports instead of neither.
    for window in ("current", "previous"):
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "usage.jsonl")
            command = ["tidegate", "export", *options, "--window", window, "--format", "json", "--out", str(file)]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
            # The option is a fallback, so that leaving it in the crontab does not hold back refunds for good.
            is_forced = allow_evictions and result.returncode != 0
            if is_forced:
                result = subprocess.run([*command, "--allow-evictions"], capture_output=True, text=True, check=False)
            if result.returncode:
                raise BillingError(f"tidegate export failed: {result.stderr.strip()}")
            with file.open(encoding="utf-8") as lines:
                yield from ((json.loads(line), is_forced) for line in lines)


def record_usage(ledger: sqlite3.Connection, rows: Iterator[tuple[Row, bool]], is_paid: IsPaid) -> None:
    """Changes nothing unless both exports succeed. A period without a row keeps its usage."""
    exported = list(rows)
    periods = {period_of(row) for row, _ in exported}
    with ledger:
        for row, is_forced in exported:
            follow_new_id(ledger, row, periods)
            record_row(ledger, row, is_forced, is_paid)


def period_of(row: Row) -> str:
    return f"{row['id']}/{row['window_id']}"


def total_of(ledger: sqlite3.Connection, row: Row) -> int:
    """A row's usage or overage, without credits and open reservations."""
    [[measure]] = ledger.execute("SELECT measure FROM setup")
    units = row["overage"] if measure == "overage" else row["used"] - row["credit"]
    return max(0, units - sum(row.get("reserved", {}).values()))


def follow_new_id(ledger: sqlite3.Connection, row: Row, exported: set[str]) -> None:
    """A new hash key, policy `id` or `key` gives every customer a new ID. Its period must not be billed again."""
    period, total = period_of(row), total_of(ledger, row)
    if ledger.execute("SELECT 1 FROM periods WHERE period = ?", [period]).fetchone():
        return
    values = [(row["labels"] or {}).get("customer"), row["window_id"], total]
    for old, billable in ledger.execute(UNDER_OTHER_IDS, values).fetchall():
        # A customer can have several rows, if the policy counts by something else.
        if old not in exported:
            for table in ("periods", "events", "unpaid"):
                ledger.execute(f"UPDATE {table} SET period = ? WHERE period = ?", [period, old])
            # Less usage under the new ID has not been imported yet, and is no refund.
            ledger.execute("UPDATE periods SET incomplete = incomplete OR ? WHERE period = ?", [total < billable, period])
            return


def record_row(ledger: sqlite3.Connection, row: Row, is_forced: bool, is_paid: IsPaid) -> None:
    """Stores a period's billable usage. What was added since the last run counts toward the row's tier."""
    start = datetime.fromisoformat(row["window_start"]).timestamp()
    end = row.get("window_end") and datetime.fromisoformat(row["window_end"]).timestamp()
    if end and end - start < MIN_MONTH_SECONDS:
        raise BillingError(f"limit {row['limit']} is not monthly; select another with --limit")

    period = period_of(row)
    ledger.execute("INSERT OR IGNORE INTO periods (period, billable) VALUES (?, 0)", [period])
    [old] = ledger.execute("SELECT * FROM periods WHERE period = ?", [period])
    [[sent]] = ledger.execute("SELECT coalesce(sum(value), 0) FROM events WHERE period = ?", [period])
    labels = row["labels"] or {}
    name = labels.get("customer") or old["name"]
    tier = labels.get("tier") or old["tier"]
    end = end or old["window_end"]

    # After a loss, or a policy change that restarts the count, a lower number may be missing usage instead of a refund.
    count_id = row.get("count_id") or old["count_id"]
    has_restarted = old["count_id"] not in (None, count_id)
    incomplete = bool(row.get("incomplete") or old["incomplete"] or has_restarted)
    may_lower = not incomplete and not is_forced
    if incomplete and not old["incomplete"]:
        print(f"warning: {period}: usage of {name} may be missing, so only increases are sent", file=sys.stderr)

    total = total_of(ledger, row)
    if may_lower:
        # Free usage that a reset has erased must not be subtracted from what follows.
        ledger.execute("UPDATE unpaid SET units = min(units, ?) WHERE period = ?", [total, period])
    unpaid = dict(ledger.execute("SELECT tier, units FROM unpaid WHERE period = ?", [period]).fetchall())
    # Usage that was recorded without a tier may have been free, unless it was sent.
    owed = old["billable"] if old["tier"] else sent
    # The usage of a tier that has since been listed as paid is owed, whatever tier the customer has now.
    for other in list(filter(is_paid, unpaid)):
        owed += unpaid.pop(other)
        ledger.execute("DELETE FROM unpaid WHERE period = ? AND tier = ?", [period, other])
    billable = max(0, total - sum(units for other, units in unpaid.items() if other != tier))
    if tier and not is_paid(tier):
        # A downgrade does not cancel what the customer already owes.
        units = max(billable - owed, 0 if may_lower else unpaid.get(tier, 0))
        ledger.execute("REPLACE INTO unpaid VALUES (?, ?, ?)", [period, tier, units])
        billable = min(billable, owed)
    if not may_lower:
        billable = max(billable, owed)

    if billable < min(sent, old["billable"]) and is_invoiced(end):
        print(f"warning: {period}: the final invoice of {name} has {sent - billable} units too many", file=sys.stderr)
    ledger.execute(
        "UPDATE periods SET name = ?, tier = ?, window_end = ?, billable = ?, incomplete = ?, count_id = ? WHERE period = ?",
        [name, tier, end, billable, incomplete, count_id, period],
    )


def check_tiers(ledger: sqlite3.Connection, known: list[str]) -> None:
    """Keeps a new or renamed plan from being free by accident."""
    unpaid = ledger.execute(UNPAID_TIERS, [time.time() - MIN_MONTH_SECONDS])
    if unknown := [tier for [tier] in unpaid if tier not in known]:
        raise BillingError(f"the usage of {unknown} was not sent; add each to --paid-tiers or --free-tiers")


def is_invoiced(window_end: float | None) -> bool:
    return window_end is not None and time.time() - window_end > GRACE_SECONDS


def check_meter(client: stripe.StripeClient, event_name: str) -> None:
    meters = client.v1.billing.meters.list({"status": "active"}).auto_paging_iter()
    meter = next((meter for meter in meters if meter.event_name == event_name), None)
    if meter is None or meter.default_aggregation.formula != "sum" or meter.event_time_window:
        sys.exit(f"error: Stripe needs an active meter for {event_name}, with the sum formula and raw ingestion")

    # Stripe validates events asynchronously, so it could accept one with other keys and discard it later.
    keys = (meter.customer_mapping.event_payload_key, meter.value_settings.event_payload_key)
    if keys != ("stripe_customer_id", "value"):
        sys.exit(f"error: the meter for {event_name} has the payload keys {keys}; create one with stripe_customer_id and value")


def send_difference(ledger, client, event_name, period, customer):
    """Creates and delivers the event that brings Stripe up to date with a period."""
    if not customer or not period["window_end"]:
        raise BillingError(f"{period['unsent']} units lack labels or a Stripe customer (customer={period['name']})")
    if period["billed"] not in (None, customer):
        raise BillingError(f"this period was billed to {period['billed']}, but now belongs to {customer}")
    # Stripe accepts an event for an unknown customer, and discards it later.
    if not period["billed"] and getattr(client.v1.customers.retrieve(customer), "deleted", False):
        raise BillingError(f"Stripe customer {customer} was deleted")

    now = int(time.time())
    timestamp = min(now, period["window_end"] - 1)
    if now - timestamp > BACKDATE_SECONDS:
        # The period's invoice may be final, in which case a backdated event would never be billed.
        print(f"warning: {period['unsent']} late units go on the next invoice of {customer}", file=sys.stderr)
        timestamp = now

    # Commit before sending, so that the run after a crash repeats this event instead of creating another.
    with ledger:
        values = [str(uuid.uuid4()), period["period"], customer, period["unsent"], timestamp, now]
        [event] = ledger.execute("INSERT INTO events VALUES (?, ?, ?, ?, ?, ?, 0) RETURNING *", values)
    try:
        deliver(ledger, client, event_name, event)
    except stripe.StripeError as error:
        # Stripe rejected the only attempt, so it does not have the event. The next run creates a new one.
        if error.http_status in range(400, 500):
            with ledger:
                ledger.execute("DELETE FROM events WHERE identifier = ?", [event["identifier"]])
        raise


def deliver(ledger, client, event_name, event):
    if time.time() - event["created"] > RETRY_SECONDS:
        raise BillingError(f"too late to retry safely; check whether Stripe has this event: {dict(event)}")

    payload = {"stripe_customer_id": event["customer"], "value": str(event["value"])}
    try:
        client.v1.billing.meter_events.create(
            {"event_name": event_name, "identifier": event["identifier"], "timestamp": event["timestamp"], "payload": payload}
        )
    except stripe.InvalidRequestError as error:
        if "already exists with identifier" not in str(error):
            raise
    with ledger:
        ledger.execute("UPDATE events SET confirmed = 1 WHERE identifier = ?", [event["identifier"]])


def attempt(subject, action, *arguments):
    """Returns whether an action succeeded, so that one customer's error does not block the others."""
    try:
        action(*arguments)
    except (BillingError, stripe.StripeError) as error:
        print(f"error: {subject}: {error}", file=sys.stderr)
        return False
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__, epilog="Other options go to tidegate export.", allow_abbrev=False)
    parser.add_argument("--init", action="store_true", help="create the ledger; periods that have ended are never sent")
    parser.add_argument("--overage", action="store_true", help="with --init: this ledger sends only overage, for all tiers")
    parser.add_argument("--ledger", type=Path, default="ledger.sqlite", help="default: %(default)s")
    parser.add_argument("--customers", type=Path, default="customers.json", help="default: %(default)s")
    parser.add_argument("--event-name", default="api_usage", help="the meter's event name; default: %(default)s")
    tiers = parser.add_mutually_exclusive_group()
    tiers.add_argument("--paid-tiers", nargs="+", metavar="TIER", help="send usage only for these values of the `tier` label")
    tiers.add_argument("--all-tiers", action="store_true", help="send all usage, if every customer pays")
    parser.add_argument("--free-tiers", nargs="+", metavar="TIER", help="all the other tiers; default: free")
    parser.add_argument("--allow-evictions", action="store_true", help="continue after Tidegate has lost usage, with increases only")
    args, export_options = parser.parse_known_args()
    if not (args.init or args.paid_tiers or args.all_tiers):
        parser.error("name the tiers to bill, as in --paid-tiers pro enterprise, or pass --all-tiers")
    if args.overage and not args.init:
        parser.error("--overage is chosen once, with --init: a ledger's prices depend on what it has sent")
    if any("," in tier for tier in (args.paid_tiers or []) + (args.free_tiers or [])):
        parser.error("separate the tiers with spaces")
    if any(args.all_tiers or tier in (args.paid_tiers or []) for tier in args.free_tiers or []):
        parser.error("a tier cannot be both paid and free: check --free-tiers")
    if "--allow-missing" in export_options:
        parser.error("--allow-missing would refund the usage of an unreachable region")
    if not args.init and not args.ledger.exists():
        sys.exit(f"error: {args.ledger} is missing; use --init only if no usage has been sent yet")

    lock = open(f"{args.ledger}.lock", "w")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit("error: another run is still in progress")
    ledger = sqlite3.connect(args.ledger)
    ledger.row_factory = sqlite3.Row
    if args.init:
        ledger.executescript(SCHEMA.format(now=int(time.time())))
    [[version]] = ledger.execute("PRAGMA user_version")
    for migration in (MIGRATION, MIGRATION_2)[version:]:
        ledger.executescript(migration)
    if args.init:
        with ledger:
            ledger.execute("UPDATE setup SET measure = ?", ["overage" if args.overage else "used"])
        return 0
    if ledger.execute("SELECT measure FROM setup").fetchone()[0] == "overage" and not args.all_tiers:
        sys.exit("error: this ledger sends overage, which only paying tiers have: pass --all-tiers")

    def is_paid(tier: str | None) -> bool:
        return bool(args.all_tiers or tier in args.paid_tiers)

    customers = json.loads(args.customers.read_text(encoding="utf-8"))
    results = [attempt("export", record_usage, ledger, export(export_options, args.allow_evictions), is_paid)]
    if not args.all_tiers:
        results.append(attempt("tiers", check_tiers, ledger, args.paid_tiers + (args.free_tiers or ["free"])))

    # The SDK must not retry: a rejected retry would hide that the first attempt may have succeeded.
    addresses = {"api": os.environ.get("STRIPE_API_BASE", stripe.DEFAULT_API_BASE)}
    client = stripe.StripeClient(os.environ["STRIPE_API_KEY"], base_addresses=addresses, max_network_retries=0)
    check_meter(client, args.event_name)
    for event in ledger.execute("SELECT * FROM events WHERE NOT confirmed").fetchall():
        results.append(attempt(event["period"], deliver, ledger, client, args.event_name, event))
    for period in ledger.execute(UNSENT).fetchall():
        customer = customers.get(period["name"])
        if period["unsent"] < 0 and is_invoiced(period["window_end"]):
            continue
        if not period["tier"] and not args.all_tiers:
            # Without a tier, only a customer that Stripe does not know is certain to be free.
            if customer or not period["name"]:
                print(f"error: {period['period']}: {period['unsent']} units have no tier (customer={period['name']})", file=sys.stderr)
                results.append(False)
            continue
        results.append(attempt(period["period"], send_difference, ledger, client, args.event_name, period, customer))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

"""Post-fault audit: waits for the cluster to recover, then reads each account's usage."""

import itertools
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode

from checker import BOOKED, EXPORT, Account
from clients import attributes
from cluster import ADMIN, holds_within, require
from history import REGIONS, Incident, Note, Reading, kind_of, round_of

# How long the cluster may take to recover, in seconds.
RECOVERY = 90
# How long `strict` may keep denying once Redis accepts writes, in seconds.
MAX_STRICT_DOWNTIME = 30


def serves_strict(node):
    metrics = node.metrics()
    return not metrics["tidegate_store_recovering"] and not metrics["tidegate_strict_suspended"]


def troubles(cluster):
    """Returns the status of each unhealthy node."""
    found = {}
    for node in cluster.nodes:
        try:
            state = node.readiness()
            if not state["ready"] or state["store"] != "ok" or set(state["peers"].values()) != {"connected"}:
                found[node.name] = state
        except OSError as error:
            found[node.name] = repr(error)
    return found


def recover(cluster, history, round):
    """Waits until all nodes are ready and connected, and `strict` serves again without any help."""
    require("the stores are healthy", lambda: all(store.is_whole() for store in cluster.stores.values()))
    if not holds_within(lambda: all(map(serves_strict, cluster.nodes)), MAX_STRICT_DOWNTIME):
        reasons = {node.name: node.readiness()["reasons"] for node in cluster.nodes}
        history.add(Incident(round, f"strict still denies after {MAX_STRICT_DOWNTIME} s: {reasons}"))
    if not holds_within(lambda: not troubles(cluster), RECOVERY):
        raise TimeoutError(f"the cluster has not recovered: {troubles(cluster)}")


class Auditor:
    def __init__(self, cluster, history, random, convergence):
        """`convergence` is the time allowed for totals to converge and events to arrive, in seconds."""
        self.cluster, self.history, self.random, self.convergence = cluster, history, random, convergence

    def audit(self, accounts):
        """Reads these accounts until the checker finds nothing, or the time is up."""
        accounts = [name for name in accounts if kind_of(name) in BOOKED]
        # The exports come first, since reading an account's usage also ends its expired reservations.
        self.repeat(self.read_exports, accounts, lambda account: list(account.check_readings(["export"])))
        self.repeat(self.read_usages, accounts, lambda account: [f for f in account.findings() if f.promise != EXPORT])

    def repeat(self, read, accounts, findings_of):
        """`read` returns the accounts that it could not read."""
        deadline, unread, is_last = time.monotonic() + self.convergence, set(), False
        while accounts and not is_last:
            # Always read once more after the deadline, since an earlier read may still show open
            # reservations.
            is_last = time.monotonic() >= deadline
            unread = read(accounts)
            accounts = [name for name in accounts if name in unread or findings_of(Account(self.history, name))]
            time.sleep(2 if accounts else 0)
        for name in unread:
            self.history.add(Incident(round_of(name), f"{name} could not be read"))

    def read_exports(self, accounts):
        limits = [limit for kind in {kind_of(name) for name in accounts} for limit in self.history.limits[kind]]
        # An export mostly waits for other regions. A node runs two at a time.
        with ThreadPoolExecutor(len(limits)) as pool:
            are_read = pool.map(
                self.read_export, itertools.cycle(self.cluster.nodes), limits, itertools.repeat(accounts)
            )
        failed = {limit.kind for limit, is_read in zip(limits, are_read) if not is_read}
        return {name for name in accounts if kind_of(name) in failed}

    def read_usages(self, accounts):
        return {name for name in accounts if not self.try_read_usage(name)}

    def try_read_usage(self, account):
        try:
            return self.read_usage(account)
        except ConnectionError as error:
            # A node may close an idle connection just as it is reused.
            print(f"could not read {account}: {error!r}", file=sys.stderr)
        except TimeoutError:
            self.history.add(Incident(round_of(account), f"reading {account} timed out"))
        return False

    def read_usage(self, account):
        # If only the global total crosses a threshold, the event is sent on the caller's next
        # check.
        if any(limit.notify for limit in self.history.limits[kind_of(account)]):
            self.check_for_free(account, self.cluster.nodes)
        for region in REGIONS:
            node = self.random.choice(self.cluster.nodes_in(region))
            status, text = node.call("GET", "/v1/usage?" + urlencode(attributes(account)))
            if status != 200:
                return False
            for limit in (limit for policy in json.loads(text)["policies"] for limit in policy["limits"]):
                if limit["scope"] == "region":
                    used = {region: limit["used"]}
                else:
                    used = {name: each["used"] - each["refunded"] for name, each in limit["regions"].items()}
                credit = limit.get("credit", 0) if limit["name"] == "small" else None
                self.history.add(Reading(round_of(account), account, region, limit["name"], used, credit))
        return True

    def read_export(self, node, limit, accounts):
        query = {"policy": self.cluster.policy_name(limit.policy), "limit": limit.name}
        path = "/v1/export?" + urlencode(query | ({"allow_evictions": "true"} if self.cluster.may_have_lost else {}))
        try:
            status, text = node.call("GET", path, port=ADMIN, timeout=120)
        except ConnectionError:
            return False  # An export breaks off if a store is slow. The next attempt replaces it.
        if status != 200:
            return False
        used, nameless = {}, []
        for row in map(json.loads, text.splitlines()):
            account = row["labels"]["caller"] if row["labels"] else None
            if account in used or row["used"] != sum(row["regions"].values()):
                self.history.add(Incident(0, f"a row of the export is repeated, or has a wrong sum: {row}"))
            if account and account not in self.history.operations:
                self.history.add(Incident(0, f"the export bills an account without requests: {row}"))
            if account:
                used[account] = row["regions"]
            else:
                nameless.append(row["regions"])
                self.history.add(Note("unlabeled export row", row, time.monotonic()))
        for account in (name for name in accounts if kind_of(name) == limit.kind):
            self.history.add(Reading(round_of(account), account, "export", limit.name, used.get(account, {})))
            if nameless and account not in used:
                self.restore_name(account, nameless)
        return True

    def restore_name(self, name, rows):
        """Restores labels with a zero-cost check. They can be lost if a node dies just after the first check.

        That check may also repair counts, so it is only sent if an unlabeled row matches the account's usage.
        """
        account = Account(self.history, name)
        for used in rows:
            if all(used.get(region, 0) in account.possible[region] for region in REGIONS):
                for region in (region for region in used if account.risks[region].ends_node):
                    self.history.add(Note("labels restored", {"account": name, "region": region}, time.monotonic()))
                    self.check_for_free(name, self.cluster.nodes_in(region))

    def check_for_free(self, account, nodes):
        self.random.choice(nodes).call("POST", "/v1/check", {"attributes": attributes(account), "cost": 0})

"""Opens bills with days and changes of plan, and the files that guard them. Releases have them from 0.7 on."""

import shutil

import pytest
from deployment import OPENED, RELEASES, Deployment

on_both_stores = pytest.mark.parametrize("name", ["eu", "solo"])


@pytest.fixture(params=sorted(RELEASES.glob("*/data/invoices")), ids=lambda data: data.parents[1].name)
def stopped(request, tmp_path):
    for part in ("settings", "data"):
        shutil.copytree(request.param.parents[1] / part / "invoices", tmp_path, dirs_exist_ok=True)
    with Deployment(tmp_path, OPENED) as deployment:
        yield deployment


def used(node, customer):
    return node.usage({"customer": customer, "tier": "pro"})["monthly"]["used"]


@on_both_stores
def test_a_bill_keeps_its_overage_days_and_tiers(stopped, name):
    stopped.start(name)

    def february(*options):
        return stopped.nodes[name].export("plan", "monthly", "previous", *options)

    assert [(row["used"], row["overage"], row["final"]) for row in february()] == [(1900, 200, True)]
    assert [(row["day"], row["used"]) for row in february("--by", "day")] == [("2026-02-27", 1200), ("2026-02-28", 700)]
    assert [(row["labels"]["tier"], row["used"]) for row in february("--by", "tier")] == [("basic", 1200), ("pro", 700)]


@on_both_stores
def test_an_export_undoes_a_reset_and_a_retry_counts_once(stopped, name):
    stopped.start(name)
    node = stopped.nodes[name]

    node.cli("import", f"{name}-export.jsonl")
    assert used(node, "globex") == 500 + 300
    assert node.check({"customer": "retried", "tier": "pro"}, 4, key="order-1")["allowed"]
    assert used(node, "retried") == 4


def test_the_copies_of_policies_and_overrides_replace_their_sources(stopped):
    (stopped.folder / "eu.rdb").unlink()
    (stopped.folder / "policies.toml").write_text("[[policy")
    stopped.start("eu")

    assert stopped.nodes["eu"].check({"customer": "acme", "tier": "pro"})["limits"][0]["quota"] == 5000
    assert stopped.nodes["eu"].check({"customer": "unpaid", "tier": "pro"})["reason"] == "blocked"


def test_billed_usage_refuses_another_namespace(stopped):
    settings = stopped.folder / "eu.toml"
    settings.write_text(settings.read_text().replace("[store]", "[store]\nnamespace = 'other'"))

    with pytest.raises(ChildProcessError, match="store.billed"):
        stopped.start("eu")

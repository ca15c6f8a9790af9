"""Opens the state directory and the Redis of a node that stopped during an outage. Releases have them from 0.6 on."""

import shutil

import pytest
from deployment import OPENED, RELEASES, Deployment


@pytest.fixture(params=sorted(RELEASES.glob("*/data/outage")), ids=lambda data: data.parents[1].name)
def region(request, tmp_path):
    for part in ("settings", "data"):
        shutil.copytree(request.param.parents[1] / part / "outage", tmp_path, dirs_exist_ok=True)
    with Deployment(tmp_path, OPENED) as deployment:
        yield deployment


def bills(node, *options):
    return {row["labels"]["customer"]: (row["used"], row["quota"]) for row in node.export("plan", "monthly", "current", *options)}


def problems(node):
    return {problem["kind"] for problem in node.admin("/v1/cluster/status")["problems"]}


def test_saved_usage_is_written_back_once(region):
    saved = shutil.copytree(region.folder / "eu.state", region.folder / "saved")
    expected = {"acme": (100 + 20 + 3, 5000), "globex": (7, 777)}
    region.start("eu")
    assert region.wait_until("the usage is written", lambda: bills(region.nodes["eu"])) == expected

    region.stop_nodes()
    region.processes.clear()
    shutil.copytree(saved, region.folder / "eu.state", dirs_exist_ok=True)
    region.start_node("eu", region.folder / "eu.toml")
    assert region.wait_until("the node is back", lambda: bills(region.nodes["eu"], "--allow-evictions")) == expected
    assert "was resumed twice" in region.nodes["eu"].cli("incident", "list")


def test_the_copy_of_the_customer_directory_replaces_its_source(region):
    region.start("eu")
    assert [region.nodes["eu"].check({"api_key": key})["quota"] for key in ("k1", "k2")] == [5000, 777]


def test_a_known_loss_still_fails_the_export_of_its_month(region):
    region.start("eu")
    node = region.nodes["eu"]
    region.wait_until("the current month is exported", lambda: bills(node))
    with pytest.raises(RuntimeError, match="--allow-evictions"):
        node.export("plan", "monthly", "previous")

    node.cli("incident", "accept", *(incident["id"] for incident in node.admin("/v1/incidents")["incidents"]))
    assert all(row["final"] and row["incomplete"] for row in node.export("plan", "monthly", "previous"))


def test_a_billed_count_is_known_without_its_policy(region):
    policies = region.folder / "policies.toml"
    policies.write_text(policies.read_text().replace('name = "plan"', 'name = "renamed"'))
    # From 0.7 on, the node would go back to these.
    (region.folder / "eu.state/policies.json").unlink(missing_ok=True)
    region.start("eu")
    region.wait_until("the count is orphaned", lambda: "orphaned_usage" in problems(region.nodes["eu"]))

"""Calls each admin endpoint on real nodes, and validates the responses against /openapi.json."""

import hmac
import json

import jsonschema_rs
import pytest
import requests
from conftest import CHECKS, TOKEN
from testbed import UDP, free_port, start_redis, wait_until

POLICIES = """
[[policy]]
name = "plan"
key = ["api_key"]
labels = ["customer"]
limit = [{ name = "monthly", quota = 10, window = "month", scope = "global", consistency = "strict" }]
"""
NODE = """
region = "{region}"
node = "{region}-0"
listen = {{ http = "127.0.0.1:0", admin = "127.0.0.1:0", admin_token_file = "token" }}
policies = {{ source = "file:policies.toml", canary = {{ start = "manual" }} }}

[cluster]
listen = "127.0.0.1:{port}"
seeds = ["127.0.0.1:{seed}"]
secret_file = "secret"
regions = {{ eu = 1, us = 1 }}
"""
# The receiver rejects each delivery, so it fails at once.
WEBHOOKS = """
region = "eu"
listen = {{ http = "127.0.0.1:0", admin = "127.0.0.1:0", admin_token_file = "token" }}
store = {{ url = "redis://127.0.0.1:{redis}" }}
cluster = {{ listen = "127.0.0.1:{peers}", secret_file = "secret" }}

[webhook]
listen = "127.0.0.1:{port}"
max_attempts = 1
sender.github = {{ signature = "github", secrets_file = "token", deliver_to = "{receiver}/v1/check" }}
"""
CALLER = {"attributes": {"api_key": "k", "customer": "acme"}}


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    home = tmp_path_factory.mktemp("cluster")
    (home / "policies.toml").write_text(POLICIES)
    (home / "token").write_text(TOKEN)
    (home / "secret").write_text("ab" * 32)
    return home


@pytest.fixture(scope="module")
def eu(home, start_node):
    """The URLs for one region in a two-region cluster."""
    ports = [free_port(UDP) for _ in range(2)]
    for region, port, seed in zip(["us", "eu"], ports, reversed(ports)):
        (home / f"{region}.toml").write_text(NODE.format(region=region, port=port, seed=seed))
        urls = start_node("serve", "--config", home / f"{region}.toml", "--enable-faults")
    return urls


@pytest.fixture(scope="module")
def url(eu):
    return eu["admin"]


@pytest.fixture(scope="module")
def hooks(home, eu, stack, start_node):
    """The URLs of a `tidegate webhook`."""
    redis, port = free_port(), free_port()
    start_redis(stack, home, redis)
    settings = WEBHOOKS.format(redis=redis, port=port, peers=free_port(UDP), receiver=eu["http"])
    (home / "hooks.toml").write_text(settings)
    return start_node("webhook", "--config", home / "hooks.toml") | {"webhook": f"http://127.0.0.1:{port}"}


def test_admin_responses_are_documented(api, document, home, eu, hooks):
    operations = {result.ok().label: result.ok() for result in api.get_all_operations()}
    called = set()

    def send(label, status=200, node=eu, **parts):
        called.add(label)
        operation = operations[label]
        url = document["paths"][operation.path]["servers"][0]["url"].replace("http://localhost:9090", node["admin"])
        case = operation.Case(**parts)
        response = case.call_and_validate(base_url=url, headers={"Authorization": f"Bearer {TOKEN}"}, checks=CHECKS)
        assert response.status_code == status, response.text
        # The document says which requests need the token.
        needs_token = "security" in document["paths"][operation.path][operation.method]
        assert (case.call(base_url=url).status_code == 401) == needs_token, label
        return response

    send("GET /healthz")
    send("GET /metrics")
    wait_until("us is connected", lambda: send("GET /readyz").json()["peers"] == {"us": "connected"})
    assert send("GET /v1/cluster").json()["regions"][0]["nodes"]
    wait_until("a check passes", lambda: requests.post(f"{eu['http']}/v1/check", json=CALLER | {"cost": 3}).ok)
    assert send("GET /v1/cluster/regions").json()["regions"]
    send("POST /v1/cluster/regions", body={"add": [], "weights": {"eu": 1}, "remove": [], "force_remove": []})

    assert requests.post(f"{eu['http']}/v1/check", json=CALLER | {"cost": 9}).status_code == 429
    query = {"policy": "plan", "limit": "monthly"}
    top_query = query | {"by": "share", "count": 5}
    (top,) = wait_until("the caller is listed", lambda: send("GET /v1/top", query=top_query).json()["callers"])
    assert send("GET /v1/callers/{policy}/{id}", path_parameters={"policy": "plan", "id": top["id"]}).json()["limits"]
    assert send("POST /v1/callers/search", body={"name": "acme"}).json()["callers"]
    assert send("POST /v1/callers/usage", body={"name": "acme"}).json()["callers"]
    assert send("GET /v1/cluster/status").json()["regions"]
    (row,) = send("GET /v1/export", query=query | {"window": "current", "allow_missing": "true", "allow_evictions": "true"}).text.splitlines()
    jsonschema_rs.validate(document | {"$ref": "#/components/schemas/ExportRow"}, json.loads(row))
    exported = json.loads(row)
    fields = ("id", "used", "regions", "window_start", "window_end", "policy", "limit", "fingerprint")
    imported = {name: exported[name] for name in fields}
    imported |= {"attributes": exported["labels"], "quota": 10}
    valid, invalid = send("POST /v1/import", body=query | {"dry_run": True, "rows": [imported, imported]}).json()["rows"]
    assert valid["status"] == "pending" and "duplicate" in invalid["error"]

    send("POST /v1/credit", body=CALLER | query | {"amount": 5})
    leaked = {"attribute": "api_key", "value": "leaked"}
    send("POST /v1/overrides", body=leaked | {"block": True})
    send("GET /v1/overrides")
    send("POST /v1/overrides/remove", body=leaked)
    send("POST /v1/overrides/restore", body={"overrides": []})
    assert send("POST /reset", body=CALLER | query | {"dry_run": False}).json()["limits"]
    assert send("GET /v1/incidents").json() == {"incidents": [], "missing_regions": []}
    send("POST /v1/incidents/accept", 404, body={"ids": ["5d1c0b7e"]})
    send("POST /v1/customers/accept")
    assert send("POST /v1/store/free", body={"policy": "plan", "force": True}).json()["deleted"]
    (home / "policies.toml").write_text(POLICIES.replace("10", "100"))
    wait_until("a canary is pending", lambda: send("GET /v1/policies").json()["canary"])
    send("POST /v1/policies/canary/{command}", path_parameters={"command": "start"})

    send("PUT /v1/faults", body={"to": "us", "partition": False, "delay_ms": 1, "jitter_ms": 1, "loss": 0.01})
    assert send("GET /v1/faults").json()["faults"]
    send("DELETE /v1/faults")

    signature = hmac.new(TOKEN.encode(), b"{}", "sha256").hexdigest()
    headers = {"X-GitHub-Delivery": "1", "X-Hub-Signature-256": f"sha256={signature}"}
    wait_until("a webhook is accepted", lambda: requests.post(f"{hooks['webhook']}/webhooks/github", b"{}", headers=headers).ok)
    wait_until("its delivery fails", lambda: (send("GET /v1/webhooks", node=hooks).json()[0]["queue"] or {}).get("failures"))
    send("POST /v1/webhooks/{sender}/{command}", node=hooks, path_parameters={"sender": "github", "command": "discard"})

    assert called == {label for label, operation in operations.items() if "operators" in operation.tags}

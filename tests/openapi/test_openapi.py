"""Generates requests with schemathesis, and validates the responses against /openapi.json."""

import pytest
from conftest import CHECKS, TOKEN
from hypothesis import HealthCheck, given, settings

GATEWAY = {"Authorization": f"Bearer {TOKEN}"}
CONFIG = """
policies = "policies.toml"
listen = { http = "127.0.0.1:0", admin = "127.0.0.1:0", token_file = "token" }
"""
POLICIES = """
[[policy]]
name = "api"
key = ["api_key"]
request_limits = true
limit = [
  { name = "daily", quota = 20, window = "day", scope = "global", consistency = "strict" },
  { name = "smooth", quota = 100, window = "1s", algorithm = "leaky-bucket", shaper = true },
]

[[policy]]
name = "trial"
shadow = true
key = ["api_key"]
limit = [{ name = "hourly", quota = 2, window = "1h", algorithm = "sliding-log" }]
"""


@pytest.fixture(scope="module")
def url(tmp_path_factory, start_node):
    home = tmp_path_factory.mktemp("node")
    for name, text in [("node.toml", CONFIG), ("policies.toml", POLICIES), ("token", TOKEN)]:
        (home / name).write_text(text)
    return start_node("serve", "--config", home / "node.toml")["http"]


def test_generated_requests_get_documented_responses(api, url):
    operations = [result.ok() for result in api.get_all_operations()]
    operations = [operation for operation in operations if "operators" not in operation.tags]
    assert len(operations) == 14
    for operation in operations:

        @given(operation.as_strategy())
        @settings(max_examples=25, derandomize=True, deadline=None, suppress_health_check=list(HealthCheck))
        def check(case):
            case.call_and_validate(base_url=url, headers=GATEWAY, checks=CHECKS)

        check()


def test_stateful_responses_are_documented(api, url):
    def send(path, status=200, **parts):
        case = api[path]["POST" if "body" in parts else "GET"].Case(**parts)
        response = case.call_and_validate(base_url=url, headers=GATEWAY, checks=CHECKS)
        assert response.status_code == status, response.text
        return response.json()

    caller = {"attributes": {"api_key": "with a history"}}
    token = send("/v1/reserve", body={**caller, "ttl_ms": 60_000, "on_expiry": "charge"})["reservation"]
    assert send("/v1/settle", body={"reservation": token, "actual": 1, "final": False})["reservation"]
    assert send("/v1/refund", body={"reservation": token})["charged"] == 1
    own = {"name": "own", "quota": 9, "window": "1m", "algorithm": "token-bucket", "burst": 9, "policy": "api"}
    checked = send("/v1/check", body={**caller, "cost": 3, "limits": [own]})
    assert checked["shadow"]
    send("/v1/refund", body={**caller, "window_id": checked["limits"][0]["window_id"]})
    assert not send("/v1/report", body={**caller, "cost": 50})["allowed"]
    assert send("/v1/check", 429, body=caller)["reason"] == "limit"
    assert not send("/v1/check/batch", body={"checks": [caller]})["results"][0]["allowed"]
    assert send("/v1/usage", query=caller["attributes"])["policies"][0]["limits"]

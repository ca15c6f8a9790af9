"""Tests `tidegate schema` against this repository's files and common configuration errors."""

import json
import os
import subprocess
from functools import cache
from pathlib import Path

import jsonschema_rs
import pytest

try:
    import tomllib
except ImportError:  # Before Python 3.11, pytest brings this one.
    import tomli as tomllib

ROOT = Path(__file__).resolve().parents[2]
POLICIES = """
[[policy]]
name = "api"
match = { method = { in = ["GET"] } }
key = ["api_key", ["tenant", "route"]]
limit = [{ name = "hourly", quota = 100, window = "1h", consistency = "strict", wait = "1s", notify = ["2%"] }]
override = [{ match = { tenant = "acme" }, quota.hourly = "unlimited", until = "2027-03-01T00:00:00Z" }]
"""
NODE = """
region = "${REGION}"
policies = { source = "dir:policies.d" }
listen = { http = "[::]:${PORT}", admin = "127.0.0.1:9090", drain = "${DRAIN}", cert = "a.pem", key = "a.key" }
store = { kind = "${KIND}", url = "rediss://redis:6379", timeout = "30ms", max_calls = 100 }
identity = { trusted_proxies = ["10.0.0.0/8"] }
[cluster]
listen = "0.0.0.0:7946"
seeds = ["us.example.com:7946"]
ca = "ca.pem"
cert = "node.pem"
key = "node.key"
secret_file = "secret"
"""


@cache
def validator(kind):
    schema = json.loads(subprocess.check_output([os.environ["TIDEGATE"], "schema", kind]))
    return jsonschema_rs.Draft7Validator(schema)


def errors(kind, text):
    return [error.message for error in validator(kind).iter_errors(tomllib.loads(text))]


@pytest.mark.parametrize("folder", ["config", "deploy", "examples"])
def test_the_files_of_the_repository_are_valid(folder):
    files = [file for file in (ROOT / folder).rglob("*.toml") if not {"scenarios", "node_modules"} & set(file.parts)]
    assert files
    for file in files:
        text = file.read_text(encoding="utf-8")
        assert errors("policies" if "policy" in tomllib.loads(text) else "node", text) == [], file


@pytest.mark.parametrize(
    "kind, right, wrong",
    [
        ("policies", "[[policy]]", "[policy]"),
        ("policies", '"api"', '"my api"'),
        ("policies", "match = { m", "matches = { m"),
        ("policies", '["GET"] }', '["GET"], not = "PUT" }'),
        ("policies", '{ in = ["GET"] }', '["GET"]'),
        ("policies", '["api_key", ["tenant", "route"]]', '"api_key"'),
        ("policies", "key =", "# key ="),
        ("policies", "limit =", "# limit ="),
        ("policies", "100", "0"),
        ("policies", "100", '"100"'),
        ("policies", '"1h"', '"hour"'),
        ("policies", '"1h"', '"${WINDOW}"'),
        ("policies", '"strict"', '"bounded"'),
        ("policies", '"2%"', '"200000%"'),
        ("policies", '"unlimited"', "-1"),
        ("policies", "T00:00:00Z", ""),
        ("node", "region =", "# region ="),
        ("node", '"${REGION}"', '"$REGION"'),
        ("node", "dir:", ""),
        ("node", "127.0.0.1", "localhost"),
        ("node", ', key = "a.key"', ""),
        ("node", '"${KIND}"', '"valkey"'),
        ("node", "rediss://", ""),
        ("node", '"30ms"', '"30"'),
        ("node", "timeout =", "time_out ="),
        ("node", "100", "100_000"),
        ("node", "100", '"${CALLS}"'),
        ("node", "10.0.0.0/8", "gateway"),
        ("node", ".com:7946", ".com"),
        ("node", 'ca = "ca.pem"', ""),
        ("node", "secret_file =", "# secret_file ="),
    ],
)
def test_typical_errors_are_found(kind, right, wrong):
    text = {"policies": POLICIES, "node": NODE}[kind]
    assert errors(kind, text) == []
    assert errors(kind, text.replace(right, wrong))

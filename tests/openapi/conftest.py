"""Fixtures for validating real nodes against the OpenAPI document."""

import json
import subprocess
from contextlib import ExitStack

import pytest
import requests
import schemathesis
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi import checks
from testbed import PROGRAM, spawn

TOKEN = "0123456789abcdef0123456789abcdef"
CHECKS = [
    not_a_server_error,
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
]


@pytest.fixture(scope="module")
def document(url):
    """The document that the module's node serves."""
    document = requests.get(f"{url}/openapi.json").json()
    schemas = document["components"]["schemas"]

    # Clients must accept new fields, but here an undocumented field is an error.
    for schema in [variant for named in schemas.values() for variant in named.get("oneOf", [named])]:
        # The parts of a flattened struct would reject each other's fields, so they are merged.
        for part in schema.pop("allOf", []):
            part = schemas[part["$ref"].split("/")[-1]] if "$ref" in part else part
            schema.setdefault("properties", {}).update(part["properties"])
            schema.setdefault("required", []).extend(part["required"])
        if "properties" in schema:
            schema["additionalProperties"] = False
    return document


@pytest.fixture(scope="module")
def api(document):
    return schemathesis.openapi.from_dict(document)


@pytest.fixture(scope="module")
def stack():
    """Kills its processes after the module's tests."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture(scope="module")
def start_node(stack):
    """Starts a node, and returns the URLs of its listeners when it accepts checks."""

    def start(*arguments):
        node = spawn(stack, PROGRAM, *arguments, "--log-format", "json", stderr=subprocess.PIPE, text=True)
        log, urls = [], {}
        for line in node.stderr:
            log.append(line)
            fields = json.loads(line) if line.startswith("{") else {}
            fields = fields.get("fields", fields)
            urls |= {name: f"http://{fields[name]}" for name in ("http", "admin", "webhook") if name in fields}
            if fields.get("message") == "checks are accepted":
                return urls
        pytest.fail("".join(log))

    return start

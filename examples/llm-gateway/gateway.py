#!/usr/bin/env python3
"""An AI gateway that keeps each customer's budget with Tidegate. docs/recipes/token-budget.md explains it.

    POST /  {"customer": "acme", "max_tokens": 4000}

It streams the model's answer, one line of JSON for each piece, or answers 429.
"""

import argparse
import json
import random
import time
import uuid
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

# A stream is settled after this many tokens.
SETTLE_EVERY = 400
# A reservation ends after this time without a settlement.
TTL_MS = 5_000
# A shorter wait means that units are on their way from another region.
SHORT_WAIT_MS = 500


class Tidegate:
    """The nodes of this region."""

    def __init__(self, nodes, token):
        self.nodes, self.token = nodes, token

    def call(self, path, body):
        """Returns the answer of any node. The idempotency key makes it safe to try another one."""
        headers = {"Authorization": f"Bearer {self.token}", "Idempotency-Key": str(uuid.uuid4())}
        for node in random.sample(self.nodes, len(self.nodes)):
            try:
                with closing(HTTPConnection(node, timeout=3)) as connection:
                    connection.request("POST", path, json.dumps(body).encode(), headers)
                    response = connection.getresponse()
                    answer = json.load(response)
            except (OSError, HTTPException):
                continue
            if response.status in (200, 429):
                return answer
            if response.status != 503:
                raise (LookupError if response.status == 404 else ValueError)(answer["detail"])
        raise ConnectionError("no Tidegate node answers")

    def admit(self, path, body):
        """Like `call`, and waits for units from other regions."""
        for _ in range(3):
            answer = self.call(path, body)
            wait = answer["retry_after_ms"]
            if answer["allowed"] or wait is None or wait > SHORT_WAIT_MS:
                break
            time.sleep(wait / 1000)
        return answer


class Reserving:
    """Reserves the largest possible answer, and settles while it streams."""

    def __init__(self, tidegate, caller, max_tokens):
        self.tidegate, self.settled = tidegate, 0
        terms = {"cost": max_tokens, "ttl_ms": TTL_MS, "on_expiry": "charge"}
        self.answer = tidegate.admit("/v1/reserve", caller | terms)
        self.reservation = self.answer["reservation"]

    def update(self, used, final):
        """Returns whether the stream may go on."""
        if not self.reservation or (not final and used - self.settled < SETTLE_EVERY):
            return True
        try:
            answer = self.tidegate.call("/v1/settle", {"reservation": self.reservation, "actual": used, "final": final})
        except LookupError:
            # The model was silent for so long that the reservation has expired.
            self.reservation = None
            return False
        self.reservation, self.settled = answer["reservation"], used
        return answer["allowed"] or answer["degraded"]


class Reporting:
    """Asks whether anything is left, and reports the cost afterwards."""

    def __init__(self, tidegate, caller):
        self.tidegate, self.caller = tidegate, caller
        self.answer = tidegate.admit("/v1/check", caller | {"cost": 0})

    def update(self, used, final):
        if final:
            self.tidegate.call("/v1/report", self.caller | {"cost": used})
        return True


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        # A real gateway takes the customer from an API key.
        contract = self.server.contracts.get(request["customer"])
        if contract is None:
            return self.send_error(403, "unknown customer")
        budget = self.open_budget(request, contract)
        self.send_response(200 if budget.answer["allowed"] else 429)
        self.send_header("X-Tokens-Remaining", budget.answer["remaining"])
        if not budget.answer["allowed"]:
            self.send_header("Retry-After", (budget.answer["retry_after_ms"] or 0) // 1000 + 1)
        self.end_headers()
        if budget.answer["allowed"]:
            self.stream(request, budget)

    def open_budget(self, request, contract):
        caller = {
            "attributes": {"customer": request["customer"]},
            "limits": [{"name": "monthly", "quantity": contract["budget"]}],
        }
        if contract["plan"] == "metered":
            return Reporting(self.server.tidegate, caller)
        return Reserving(self.server.tidegate, caller, request["max_tokens"])

    def stream(self, request, budget):
        used = 0
        try:
            with closing(HTTPConnection(self.server.model, timeout=30)) as model:
                model.request("POST", "/", json.dumps(request).encode())
                for line in model.getresponse():
                    used += json.loads(line)["tokens"]
                    self.wfile.write(line)
                    if not budget.update(used, final=False):
                        self.wfile.write(b'{"tokens": 0, "stopped": "budget"}\n')
                        break
        finally:
            # Also if the customer or the model has gone away.
            budget.update(used, final=True)

    def log_message(self, *_):
        pass


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("--model", required=True, metavar="HOST:PORT")
    parser.add_argument("--nodes", required=True, nargs="+", metavar="HOST:PORT")
    parser.add_argument("--token-file", required=True, type=Path)
    parser.add_argument("--contracts", required=True, type=Path, help='{"acme": {"plan": "prepaid", "budget": 50000}}')
    arguments = parser.parse_args()
    ThreadingHTTPServer.request_queue_size = 256
    server = ThreadingHTTPServer(("127.0.0.1", arguments.port), Handler)
    server.model = arguments.model
    server.tidegate = Tidegate(arguments.nodes, arguments.token_file.read_text().strip())
    server.contracts = json.loads(arguments.contracts.read_text())
    print(f"127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()

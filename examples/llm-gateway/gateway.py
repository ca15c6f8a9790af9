#!/usr/bin/env python3
"""An AI gateway that enforces each customer's budget with Tidegate. docs/recipes/token-budget.md explains it.

    POST /  {"customer": "acme", "prompt": "the tide comes in", "max_tokens": 4000}

It streams the model's response as JSON lines, or returns 429.
"""

import argparse
import json
import random
import threading
import time
import uuid
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

# A reservation ends after this time without a settlement.
TTL_MS = 5_000
# A shorter wait means that units are on their way from another region.
SHORT_WAIT_MS = 500


class Tidegate:
    """The nodes of this region."""

    def __init__(self, nodes, token):
        self.nodes, self.token = nodes, token

    def call(self, path, body):
        """Calls any available node. The idempotency key makes failover safe."""
        headers = {"Authorization": f"Bearer {self.token}", "Idempotency-Key": str(uuid.uuid4())}
        for node in random.sample(self.nodes, len(self.nodes)):
            try:
                with closing(HTTPConnection(node, timeout=3)) as connection:
                    connection.request("POST", path, json.dumps(body).encode(), headers)
                    response = connection.getresponse()
                    decision = json.load(response)
            except (OSError, HTTPException):
                continue
            if response.status in (200, 429):
                return decision
            if response.status != 503:
                raise (LookupError if response.status == 404 else ValueError)(decision["detail"])
        raise ConnectionError("no Tidegate node is reachable")

    def admit(self, path, body):
        """Like `call`, and waits for units from other regions."""
        for _ in range(3):
            decision = self.call(path, body)
            wait = decision["retry_after_ms"]
            if decision["allowed"] or wait is None or wait > SHORT_WAIT_MS:
                break
            time.sleep(wait / 1000)
        return decision


class Reserving:
    """Reserves the estimate, and settles in the background so that a silent model cannot let it expire."""

    def __init__(self, tidegate, caller, estimate):
        self.tidegate = tidegate
        self.used = 0
        self.has_quota = True
        terms = {"cost": estimate, "ttl_ms": TTL_MS, "on_expiry": "charge"}
        self.decision = tidegate.admit("/v1/reserve", caller | terms)
        self.reservation = self.decision["reservation"]
        self.finished = threading.Event()
        self.renewer = threading.Thread(target=self.renew, daemon=True)
        self.renewer.start()

    def renew(self):
        while self.reservation and not self.finished.wait(TTL_MS / 1000 / 3):
            with suppress(ConnectionError):  # The next settlement includes this usage.
                self.settle(final=False)

    def settle(self, final):
        body = {"reservation": self.reservation, "actual": self.used, "final": final}
        try:
            decision = self.tidegate.call("/v1/settle", body)
        except LookupError:
            # The reservation expired during an outage, and its estimate stays charged.
            self.reservation = None
            self.has_quota = False
            return
        self.reservation = decision["reservation"]
        self.has_quota = decision["allowed"] or decision["degraded"]

    def finish(self):
        self.finished.set()
        self.renewer.join()
        if self.reservation:
            self.settle(final=True)


class Reporting:
    """Asks whether anything is left, and reports the cost afterwards."""

    def __init__(self, tidegate, caller):
        self.tidegate = tidegate
        self.caller = caller
        self.used = 0
        self.has_quota = True
        self.decision = tidegate.admit("/v1/check", caller | {"cost": 0})

    def finish(self):
        if self.used:
            self.tidegate.call("/v1/report", self.caller | {"cost": self.used})


def prompt_tokens(request):
    """A real gateway would use the model's tokenizer."""
    return len(request["prompt"].split())


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        # A real gateway takes the customer from an API key.
        contract = self.server.contracts.get(request["customer"])
        if contract is None:
            return self.send_error(403, "unknown customer")
        budget = self.open_budget(request, contract)
        try:
            self.respond(request, budget)
        finally:
            # Even if the customer or the model has disconnected.
            budget.finish()

    def respond(self, request, budget):
        self.send_response(200 if budget.decision["allowed"] else 429)
        self.send_header("X-Tokens-Remaining", budget.decision["remaining"])
        if not budget.decision["allowed"]:
            self.send_header("Retry-After", (budget.decision["retry_after_ms"] or 0) // 1000 + 1)
        self.end_headers()
        if budget.decision["allowed"]:
            self.stream(request, budget)

    def open_budget(self, request, contract):
        caller = {
            "attributes": {"customer": request["customer"]},
            "limits": [{"name": "monthly", "quota": contract["budget"]}],
        }
        if contract["plan"] == "metered":
            return Reporting(self.server.tidegate, caller)
        return Reserving(self.server.tidegate, caller, prompt_tokens(request) + request["max_tokens"])

    def stream(self, request, budget):
        with closing(HTTPConnection(self.server.model, timeout=30)) as model:
            model.request("POST", "/", json.dumps(request).encode())
            budget.used += prompt_tokens(request)
            for line in model.getresponse():
                # Count before writing, which fails if the customer has disconnected.
                budget.used += json.loads(line)["tokens"]
                self.wfile.write(line)
                if not budget.has_quota:
                    self.wfile.write(b'{"tokens": 0, "stopped": "budget"}\n')
                    break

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
    server.tidegate = Tidegate(arguments.nodes, arguments.token_file.read_text().split()[0])
    server.contracts = json.loads(arguments.contracts.read_text())
    print(f"127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()

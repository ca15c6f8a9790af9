"""Soak test clients. They record every call in the history and leave totals to the checker."""

import base64
import hmac
import http.server
import itertools
import json
import select
import subprocess
import sys
import threading
import time
from pathlib import Path

from cluster import ADMIN, GRPC, HTTP, RECEIVER, NotSent
from history import DONE, FAILED, RESERVATION_MS, STORE_REASONS, UNKNOWN, Event, Incident, Operation, kind_of, round_of

DRIVERS = Path(__file__).parent / "drivers"
# Driver call timeout, in seconds. A series of leased checks may hit a paused node many times.
MAX_CALL = 180
PATHS = {"check": "/v1/check", "report": "/v1/report", "reserve": "/v1/reserve", "credit": "/v1/credit"}
REQUEST_NUMBERS = itertools.count()


def attributes(account):
    return {"kind": kind_of(account), "caller": account, "team": account}


def result_of_denial(operation):
    return UNKNOWN if operation.degraded or operation.reason in STORE_REASONS else FAILED


class Client:
    """Sends sequential requests to a region's nodes for one round."""

    def __init__(self, cluster, history, round, slowdown, region, random):
        self.cluster, self.history, self.round, self.region, self.random = cluster, history, round, region, random
        self.slowdown = slowdown
        self.begun = time.monotonic()

    def account(self, kind):
        """Accounts are active for ten seconds: long enough to see faults, short enough to audit exactly."""
        number = int(time.monotonic() - self.begun) + self.random.randrange(10)
        # Slower clients share fewer accounts, so that they still exhaust their quotas.
        return f"{kind}-{self.round}-{number // self.slowdown}"

    def operation(self, account, call, amount, request=None, client="", **more):
        request = request or str(next(REQUEST_NUMBERS))
        return Operation(
            self.round, account, request, call, amount, self.region, client, begin=time.monotonic(), **more
        )

    def finish(self, operation):
        operation.end = time.monotonic()
        self.history.add(operation)

    def chance(self, share):
        return self.random.random() < share


class HttpClient(Client):
    def send(self, operation, path, body):
        """Sends an operation to any node of its region, and records it. Returns the response on success."""
        node = self.random.choice(self.cluster.nodes_in(operation.region))
        operation.client, answer = node.name, None
        key = f"{operation.call}-{operation.request}" if operation.keyed else None
        try:
            status, text = node.call("POST", path, body, key, ADMIN if operation.call == "credit" else HTTP)
        except NotSent:
            operation.result, operation.reason = FAILED, "not sent"
        except OSError:
            operation.reason = "no answer"
        else:
            answer = json.loads(text)
            operation.reason, operation.degraded = answer.get("reason"), answer.get("degraded", False)
            if status == 200 and operation.call == "refund" and answer["charged"]:
                # The node says that it has not refunded everything.
                operation.result = DONE
                operation.unrefunded = answer["charged"]
            elif status == 200:
                operation.result = DONE
                operation.window = (answer.get("limits") or [{}])[0].get("window_id")
            elif status == 429:
                operation.result = result_of_denial(operation)
            elif status == 404 and operation.call == "settle":
                operation.result, operation.reason = FAILED, "expired"
            elif status == 422 and operation.keyed and kind_of(operation.account) == "mixed":
                # A policy change can add or remove a limit on these accounts, which causes a retry
                # to be rejected.
                operation.reason = "limits changed"
            elif status != 503:
                self.history.add(Incident(self.round, f"{node.name} has answered {operation} with {status} {text}"))
        self.finish(operation)
        return answer if operation.result == DONE else None

    def repeat(self, account, call, amount, path, body, request=None, **more):
        """Retries a request while its outcome is unknown, and sometimes even when it is known."""
        answer = None
        for _ in range(4):
            operation = self.operation(account, call, amount, request, **more)
            request = operation.request
            if call == "credit":
                operation.region = self.random.choice(self.cluster.nodes).region
            answer = self.send(operation, path, body) or answer
            if operation.result != UNKNOWN and not self.chance(0.4):
                break
        return request, answer

    def use_a_plan(self):
        """Uses the default `on_store_failure`, mixing plain checks, idempotent checks and reports."""
        account, cost = self.account("plan"), self.random.randint(1, 20)
        body = {"attributes": attributes(account), "cost": cost}
        if self.chance(0.4):
            self.repeat(account, "check", cost, PATHS["check"], body, keyed=True)
            return
        call = "report" if self.chance(0.15) else "check"
        self.send(self.operation(account, call, cost), PATHS[call], body)

    def use_up_a_plan(self):
        """The regions' reports together exceed a plan. On a busy machine, the random calls may be too few for that."""
        account, cost = f"plan-{self.round}-0", 70
        body = {"attributes": attributes(account), "cost": cost}
        self.send(self.operation(account, "report", cost), PATHS["report"], body)

    def spend_money(self):
        account = self.account(self.random.choice(["money", "strict", "local"]))
        calls = [self.check_and_refund, self.reserve_and_settle, self.credit]
        call = self.random.choices(calls, [10, 10, kind_of(account) != "local"])[0]
        call(account, self.random.randint(1, 20))

    def check_and_refund(self, account, cost):
        body = {"attributes": attributes(account), "cost": cost}
        if self.chance(0.3):
            self.send(self.operation(account, "check", cost), PATHS["check"], body)
            return
        request, answer = self.repeat(account, "check", cost, PATHS["check"], body, keyed=True)
        if answer and self.chance(0.3):
            body["window_id"] = answer["limits"][0]["window_id"]
            self.repeat(account, "refund", cost, "/v1/refund", body, request, keyed=True)

    def reserve_and_settle(self, account, cost):
        on_expiry = self.random.choice(["refund", "charge"])
        body = {"attributes": attributes(account), "cost": cost, "ttl_ms": RESERVATION_MS, "on_expiry": on_expiry}
        at_expiry = cost if on_expiry == "charge" else 0
        request, answer = self.repeat(account, "reserve", cost, PATHS["reserve"], body, keyed=True, at_expiry=at_expiry)
        if not answer or not answer["reservation"] or self.chance(0.15):
            return
        body = {"reservation": answer["reservation"]}
        if self.chance(0.2):
            self.repeat(account, "settle", 0, "/v1/refund", body, request)
        else:
            actual = self.random.randint(1, cost + 3)
            self.repeat(account, "settle", actual, "/v1/settle", body | {"actual": actual}, request)

    def credit(self, account, amount):
        body = {"attributes": attributes(account), "policy": kind_of(account), "limit": "small", "amount": amount}
        self.repeat(account, "credit", amount, PATHS["credit"], body, keyed=True)

    def press_a_rate(self):
        """The regions together send about twice what this `strict` limit allows."""
        account = f"window-{self.round}-0"
        body = {"attributes": attributes(account), "cost": self.slowdown}
        self.send(self.operation(account, "check", self.slowdown), PATHS["check"], body)

    def try_other_limits(self):
        account = f"{self.random.choice(['mixed', 'meters'])}-{self.round}-0"
        self.reserve_and_settle(account, self.random.randint(1, 3))


class Driver:
    """A subprocess that wraps a client library and speaks JSON Lines over stdin and stdout."""

    def __init__(self, language, cluster, nodes, programs):
        commands = {
            "Rust": [programs.rust_driver],
            "Go": [programs.go_driver],
            "JavaScript": ["node", DRIVERS / "driver.mjs"],
            "Python": [sys.executable, DRIVERS / "driver.py"],
        }
        self.language = language
        self.region = nodes[0].region
        urls = [f"http://{node.address}:{HTTP}" for node in nodes]
        with open(cluster.folder / f"{self.region}-{language}.log", "a") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            self.child = subprocess.Popen([*commands[language], *urls], text=True, bufsize=1, **pipes)

    def call(self, **request):
        print(json.dumps(request), file=self.child.stdin)
        if not select.select([self.child.stdout], [], [], MAX_CALL)[0]:
            raise TimeoutError(f"the client for {self.language} hangs in {request}")
        return json.loads(self.child.stdout.readline())


class LibraryClient(Client):
    def __init__(self, driver, *more):
        super().__init__(*more)
        self.driver = driver

    def send(self, operation, **request):
        operation.client = self.driver.language
        answer = self.driver.call(attributes=attributes(operation.account), cost=operation.amount, **request)
        operation.reason, operation.degraded = answer["reason"], bool(answer["degraded"])
        results = {"admitted": DONE, "denied": result_of_denial(operation)}
        operation.result = results.get(answer["outcome"], UNKNOWN)
        if answer["outcome"] == "invalid":
            self.history.add(Incident(self.round, f"a client rejected its request as invalid: {operation}"))
        self.finish(operation)
        return answer

    def use_the_library(self):
        kind, cost = self.random.choice(["plan", "money", "strict"]), self.random.randint(1, 20)
        account = self.account(kind)
        # gRPC responses have no degraded flag, so only use a policy that fails closed.
        if kind == "money" and self.driver.language == "JavaScript":
            address = f"{self.random.choice(self.cluster.nodes_in(self.region)).address}:{GRPC}"
            self.send(self.operation(account, "check", cost), call="grpc", address=address)
        elif kind == "plan":
            self.send(self.operation(account, "check", cost), call="check", key=None)
        elif self.chance(0.5):
            request = str(next(REQUEST_NUMBERS))
            for _ in range(2):
                self.send(self.operation(account, "check", cost, request, keyed=True), call="check", key=request)
        else:
            reservation = self.operation(account, "reserve", cost, at_expiry=cost)
            actual = self.random.randint(0, cost)
            answer = self.send(reservation, call="reserve", actual=actual)
            if reservation.result == DONE:
                settlement = self.operation(account, "settle", actual, reservation.request, reservation.client)
                settlement.result = DONE if answer["settled"] else UNKNOWN
                self.finish(settlement)

    def use_leases(self):
        """Many checks in a row, most of which the client admits locally."""
        operation = self.operation(f"leased-{self.round}-0", "leased", 0, client="Rust")
        answer = self.driver.call(call="leased", attributes=attributes(operation.account), count=60)
        operation.amount, operation.result = answer["admitted"], DONE
        operation.reason = "lease" if answer["calls"] < answer["admitted"] else None
        self.finish(operation)


class Receiver(http.server.ThreadingHTTPServer):
    """Receives threshold events, and verifies their signatures."""

    def __init__(self, history, secret):
        super().__init__(("", RECEIVER), EventHandler)
        self.history, self.secret, self.is_down = history, secret, False
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_):
        """A node may be killed while it sends."""
        if not isinstance(sys.exc_info()[1], OSError):
            self.history.add(Incident(0, f"the receiver of events has failed: {sys.exc_info()[1]!r}"))


class EventHandler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        length = int(self.headers["content-length"])
        body = self.rfile.read(length)
        if self.server.is_down or len(body) < length:
            self.send_error(503)
            return
        signed = f"{self.headers['webhook-id']}.{self.headers['webhook-timestamp']}.".encode() + body
        signature = base64.b64encode(hmac.digest(self.server.secret, signed, "sha256")).decode()
        if self.headers["webhook-signature"] != f"v1,{signature}":
            raise ValueError(f"a wrong signature on {body}")
        data = json.loads(body)["data"]
        # Events for the long-lived customers have other labels.
        if account := data["labels"].get("caller"):
            self.server.history.add(Event(round_of(account), account, data["threshold"]))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass

"""Soak test driver for the Python client.

A driver takes one region's URLs as arguments, and writes one JSON line for each request line on stdin.

    {"call": "check", "attributes": {…}, "cost": 3, "key": "an idempotency key, or null"}
    {"call": "reserve", "attributes": {…}, "cost": 3, "actual": 1}

A response has `outcome`, `degraded` and `reason`. The outcome is `admitted`, `denied` (any 429), `invalid`, or
`unknown` if no node has decided. `settled` is true only if the driver has seen that the store took the settlement.
"""

import json
import sys

from tidegate import Client, NotAllowedError

client = Client(sys.argv[1:], timeout=2, on_failure="closed")
settlements = []


def call_and_record(request, *others, call=client._region.call, **options):
    """Records the responses to final settlements, which the client does not show."""
    response = yield from call(request, *others, **options)
    if request.path == "/v1/settle" and response.status == 200 and json.loads(request.body).get("final", True):
        settlements.append(response.json())
    return response


client._region.call = call_and_record


def answer_of(decision):
    if answer := decision.body:
        outcome = "admitted" if answer["allowed"] else "denied"
        return {"outcome": outcome, "degraded": answer["degraded"], "reason": answer["reason"]}
    outcome = "invalid" if decision.outcome == "invalid" else "unknown"
    return {"outcome": outcome, "degraded": False, "reason": decision.error}


def check(attributes, cost, key=None):
    return answer_of(client.check(attributes, cost, idempotency_key=key))


def reserve(attributes, cost, actual):
    settlements.clear()
    try:
        with client.reserve(attributes, cost, ttl=3) as reservation:
            reservation.use(cost=actual)
    except NotAllowedError as error:
        return answer_of(error.decision) | {"settled": False}
    return answer_of(reservation.decision) | {"settled": any(not one["degraded"] for one in settlements)}


for line in sys.stdin:
    request = json.loads(line)
    call = {"check": check, "reserve": reserve}[request.pop("call")]
    print(json.dumps(call(**request)), flush=True)
client.close()

"""Releases grants that arrive after the caller has stopped waiting."""

import json

from . import _calls
from ._connection import Request, Response
from ._region import Region
from ._settlement import free_in_background


def release_late_grants(
    region: Region, request: Request, response: Response, was_retried: bool
) -> None:
    if response.status != 200:
        return

    is_reservation = request.path == "/v1/reserve"
    if request.idempotency_key is not None and (is_reservation or was_retried):
        return  # A retry may be using the same grant.

    if request.path == "/v1/check/lines":
        bodies = [line.rpartition(b"\t")[2] for line in response.body.splitlines()]
        results = [json.loads(body) for body in bodies if body.startswith(b"{")]
    elif request.path == "/v1/check/batch":
        results = response.json()["results"]
    else:
        results = [response.json()]

    for result in results:
        if token := result.get("reservation"):
            refund = _calls.post("/v1/refund", {"reservation": token})
            free_in_background(region, refund, response.node)

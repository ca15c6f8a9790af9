"""Python client for the Tidegate rate limiter."""

from ._client import Client
from ._decision import Decision
from ._errors import (
    InvalidCheckError,
    NotAllowedError,
    PolicyError,
    TidegateError,
    UnavailableError,
)
from ._reservation import AsyncReservation, Reservation

__all__ = [
    "AsyncReservation",
    "Client",
    "Decision",
    "InvalidCheckError",
    "NotAllowedError",
    "PolicyError",
    "Reservation",
    "TidegateError",
    "UnavailableError",
]

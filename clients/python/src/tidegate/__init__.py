"""The client of the Tidegate rate limiter."""

from ._client import Client
from ._decision import Decision
from ._errors import InvalidCheckError, PolicyError, TidegateError, UnavailableError

__all__ = [
    "Client",
    "Decision",
    "InvalidCheckError",
    "PolicyError",
    "TidegateError",
    "UnavailableError",
]

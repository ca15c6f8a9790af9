"""A middleware and a decorator for Django. Both read the `TIDEGATE` setting."""

from ._decorator import ALL, UNSAFE, ratelimit
from ._guard import denial
from ._middleware import RateLimitMiddleware

__all__ = ["ALL", "UNSAFE", "RateLimitMiddleware", "denial", "ratelimit"]

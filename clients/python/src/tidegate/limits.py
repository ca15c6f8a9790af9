"""The storage `tidegate://` for the package `limits`. Importing this module registers it."""

import sys
import time
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from limits.limits import TIME_TYPES
from limits.storage import Storage

from ._client import Client
from ._errors import InvalidCheckError, OverloadedError, TidegateError, UnavailableError
from ._log import ThrottledLog
from ._rate import Rate

__all__ = ["TidegateStorage"]

_SCHEMES = {"tidegate": "http", "tidegate+https": "https", "tidegate+unix": "unix"}


class TidegateStorage(Storage):
    """A storage for the strategy `fixed-window`. Its options are those of `Client`."""

    STORAGE_SCHEME = list(_SCHEMES)  # noqa: RUF012 (the base class forbids ClassVar)

    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions)
        parts = urlsplit(uri)
        urls = [
            parts._replace(scheme=_SCHEMES[parts.scheme], netloc=host).geturl()
            for host in parts.netloc.split(",")
        ]
        self._client = Client(urls, **options)
        self._log = ThrottledLog()

    @property
    def base_exceptions(self) -> type[Exception]:
        return TidegateError

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        if amount == 0:  # A check of cost 0 is refused when the limit is used up.
            return self.get(key)
        rate = _rate_in(key)
        decision = self._client.check(rate.attributes(key), amount)
        if decision.outcome == "invalid":
            raise InvalidCheckError(decision.error)
        if decision.outcome == "unavailable":
            if decision.allowed:
                return 0
            # Flask-Limiter has no answer for a failed storage, so Flask would answer 500.
            flask = sys.modules.get("flask")
            if not decision._may_fail_open and flask and flask.has_request_context():
                flask.abort(503, decision.message, retry_after=decision.retry_after)
            raise UnavailableError(decision.error)
        if decision._slot:
            # A storage never learns when the response ends, so the slot would leak.
            decision.release()
            self._log.warn("the limits storage cannot enforce concurrency limits; use a middleware")
        limit = rate.require_limit(decision.answer["limits"])
        # `limits` compares the result with the quantity, and must reach the node's decision.
        return _used(limit) if decision.allowed else rate.quantity + 1

    def get(self, key: str) -> int:
        limit = self._query(key)
        return _used(limit) if limit else 0

    def get_expiry(self, key: str) -> float:
        limit = self._query(key)
        return time.time() + (float(limit["reset_after_ms"]) / 1000 if limit else 0)

    def check(self) -> bool:
        try:
            self._usage({"counter": "health"})
        except UnavailableError:
            return False
        return True

    def reset(self) -> int | None:
        raise NotImplementedError("only an operator can reset counters, with `tidegate reset`")

    def clear(self, key: str) -> None:
        raise NotImplementedError("clear a counter with `Client.reset` or `tidegate reset`")

    def _usage(self, attributes: Mapping[str, str]) -> list[Mapping[str, Any]]:
        return self._client.usage(attributes)

    def _query(self, key: str) -> Mapping[str, Any] | None:
        rate = _rate_in(key)
        try:
            return rate.require_limit(self._usage(rate.attributes(key)))
        except UnavailableError as error:
            if self._client.on_failure == "open" and not isinstance(error, OverloadedError):
                self._log.warn(f"failing open, so usage is reported as 0: {error}")
                return None
            raise


def _used(limit: Mapping[str, Any]) -> int:
    # A bucket's `remaining` may be above its quantity.
    return max(0, int(limit["quantity"] - (limit["remaining"] or 0)))


def _rate_in(key: str) -> Rate:
    """Reads the rate from the end of a key, since `limits` passes no quantity to a storage."""
    match key.split("/"):
        case [*_, quantity, multiple, unit] if unit in TIME_TYPES:
            return Rate(int(quantity), int(multiple) * TIME_TYPES[unit].seconds)
    raise ValueError("the key must end with its rate, such as /5/1/minute")

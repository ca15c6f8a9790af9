"""Storages for the `limits` package. Importing this module registers their URI schemes."""

import inspect
import logging
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

from limits import storage
from limits.aio import storage as aio
from limits.limits import TIME_TYPES

from ._client import Client
from ._decision import Decision
from ._errors import InvalidCheckError, TidegateError, UnavailableError
from ._log import ThrottledLog
from ._rate import LIMIT_NAME, Rate, adapter_attributes, environment_options, require_setup
from ._request_cache import request_state

__all__ = ["AsyncTidegateStorage", "TidegateStorage"]

_SCHEMES = {"tidegate": "http", "tidegate+https": "https", "tidegate+unix": "unix"}
_FIXED = "fixed-window"
_SLIDING = "sliding-window"
_MOVING = "sliding-log"
_ALGORITHMS = (_FIXED, _SLIDING, _MOVING, "token-bucket")
_NUMERIC_OPTIONS = {"timeout": float, "connect_timeout": float, "max_connections": int}
_MAX_LOG_QUOTA = 1000
_NO_RESET = "a service cannot reset all callers; use clear() for one, or `tidegate reset`"


class _Window(NamedTuple):
    """The state of a counter after a check."""

    rate: Rate
    allowed: bool
    used: int
    reset_at: float

    def forfeited(self, cost: int) -> int:
        """Returns the remaining quota if `cost` was denied for exceeding it, and otherwise 0.

        The fixed-window strategy charges denied hits. Costs deducted after the response rely on it.
        """
        remaining = self.rate.quota - self.used
        return remaining if not self.allowed and cost > remaining else 0

    def as_count(self) -> int:
        # `limits` compares this with the quota, and must reach the same decision as the node.
        return self.used if self.allowed else self.rate.quota + 1

    def as_moving(self) -> tuple[float, int]:
        return (self.reset_at - self.rate.seconds if self.used else time.time()), self.used

    def as_sliding(self) -> tuple[int, float, int, float]:
        # The node has weighted the previous window. `limits` takes the TTL modulo the window.
        ttl = min(max(0, self.reset_at - time.time()), self.rate.seconds - 0.001)
        return 0, 0, self.used, ttl


class _Adapter:
    """The logic that the sync and async storages share."""

    def __init__(
        self,
        uri: str,
        wrap_exceptions: bool = False,
        *,
        algorithm: str | None = None,
        key_prefix: str = "",
        **options: Any,
    ) -> None:
        super().__init__(uri, wrap_exceptions)  # type: ignore[call-arg]
        if algorithm not in (None, *_ALGORITHMS):
            raise ValueError(f"algorithm must be one of {_ALGORITHMS}, not {algorithm!r}")
        if options.get("db") or urlsplit(uri).path.strip("/").isdecimal():
            raise ValueError("Tidegate has no numbered databases; separate counts with key_prefix")

        # The library's fallback and `swallow_errors` only work if an outage raises.
        defaults: dict[str, Any] = environment_options() | {"on_failure": "closed"}
        self._client = Client(**(defaults | _client_options(options) | _uri_options(uri)))
        self._algorithm = algorithm
        self._prefix = f"{key_prefix}:" if key_prefix else ""
        self._log = ThrottledLog()

    @property
    def base_exceptions(self) -> type[Exception]:
        return TidegateError

    def _request(self, key: str, algorithm: str) -> dict[str, Any]:
        rate = _rate_in(key)
        algorithm = self._algorithm or rate.algorithm(algorithm)
        if algorithm == _MOVING and rate.quota > _MAX_LOG_QUOTA:
            algorithm = _SLIDING
        attributes = adapter_attributes("limits", self._prefix + key)
        return {"attributes": attributes, "limits": rate.limits(algorithm)}

    @contextmanager
    def _best_effort(self, action: str) -> Iterator[None]:
        """Logs an outage instead of failing a request that has already been decided."""
        try:
            yield
        except UnavailableError as error:
            self._log.warn(f"could not {action}: {error}")

    def _read(self, decision: Decision, key: str, cost: int) -> _Window:
        rate = _rate_in(key)
        require_setup(decision)
        if decision.outcome == "invalid":
            raise InvalidCheckError(decision.error)
        if decision.outcome == "unavailable":
            self._require_fail_open(decision, cost)
            return _Window(rate, True, 0, time.time())
        if decision._slot:
            self._log.warn("the limits storage cannot enforce concurrency limits; use a middleware")

        # The node denies a cost of 0 once the quota is used up, but `limits` allows it.
        allowed = decision.allowed or cost == 0
        for limit in decision.body["limits"]:
            if (limit["name"], limit["window_ms"]) == (LIMIT_NAME, rate.seconds * 1000):
                used = max(0, rate.quota - (limit["remaining"] or 0))
                reset_ms = limit["reset_after_ms"]
                if limit["algorithm"] == _SLIDING and reset_ms > limit["window_ms"]:
                    reset_ms -= limit["window_ms"]  # Report the end of the current window.
                reset_ms = decision.body["retry_after_ms"] or reset_ms
                return _Window(rate, allowed, used, time.time() + reset_ms / 1000)

        if decision.allowed:  # The caller is exempt.
            return _Window(rate, True, 0, time.time())
        blocked_ms = decision.body["retry_after_ms"] or rate.seconds * 1000
        return _Window(rate, allowed, rate.quota, time.time() + blocked_ms / 1000)

    def _require_fail_open(self, decision: Decision, cost: int) -> None:
        query_without_store = cost == 0 and decision.body
        if decision.allowed or (query_without_store and self._client.on_failure == "open"):
            return

        # Flask-Limiter does not handle storage errors, so Flask would respond with 500.
        flask = sys.modules.get("flask")
        if cost and not decision._may_fail_open and flask and flask.has_request_context():
            flask.abort(503, decision.message, retry_after=decision.retry_after)
        raise UnavailableError(decision.error)


class TidegateStorage(
    _Adapter, storage.Storage, storage.MovingWindowSupport, storage.SlidingWindowCounterSupport
):
    """The storage for `tidegate://:TOKEN@HOST:PORT`.

    Its options are `algorithm`, `key_prefix` and those of `Client`.
    """

    STORAGE_SCHEME = list(_SCHEMES)  # noqa: RUF012 (the base class forbids ClassVar)

    def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return self._check(key, _FIXED, int(amount)).as_count()

    def get(self, key: str) -> int:
        return self._check(key, _FIXED).used

    def get_expiry(self, key: str) -> float:
        return self._check(key, _FIXED).reset_at

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return self._check(key, _MOVING, amount).allowed

    def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return self._check(key, _MOVING).as_moving()

    def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        return self._check(key, _SLIDING, amount).allowed

    def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return self._check(key, _SLIDING).as_sliding()

    def clear(self, key: str) -> None:
        with self._best_effort("clear a count"):
            for algorithm in (_FIXED, _MOVING):  # Both strategies call this method.
                self._client.reset(limit=LIMIT_NAME, **self._request(key, algorithm))

    def clear_sliding_window(self, key: str, expiry: int) -> None:
        with self._best_effort("clear a count"):
            self._client.reset(limit=LIMIT_NAME, **self._request(key, _SLIDING))

    def reset(self) -> int | None:
        raise NotImplementedError(_NO_RESET)

    def check(self) -> bool:
        try:
            self._client.usage(adapter_attributes("limits", "health"))
        except UnavailableError:
            return False
        return True

    def _check(self, key: str, algorithm: str, cost: int = 0) -> _Window:
        """Charges `cost`. A cost of 0 is a query, which reuses this request's last result."""
        cache: dict[object, _Window]
        cache, tracing = request_state()
        if cost or (self, key) not in cache:
            request = self._request(key, algorithm) | tracing
            decision = self._client.check(cost=cost, **request)
            decision.release()  # A storage never learns when the response ends.
            window = self._read(decision, key, cost)
            if algorithm == _FIXED and (rest := window.forfeited(cost)):
                with self._best_effort("charge a denied hit"):
                    self._client.report(cost=rest, **request)
                    window = window._replace(used=window.rate.quota)
            cache[self, key] = window
        return cache[self, key]


class AsyncTidegateStorage(
    _Adapter, aio.Storage, aio.MovingWindowSupport, aio.SlidingWindowCounterSupport
):
    """The storage for `async+tidegate://:TOKEN@HOST:PORT`, used with `limits.aio`."""

    STORAGE_SCHEME = [f"async+{scheme}" for scheme in _SCHEMES]  # noqa: RUF012

    async def incr(self, key: str, expiry: int, amount: int = 1) -> int:
        return (await self._check(key, _FIXED, int(amount))).as_count()

    async def get(self, key: str) -> int:
        return (await self._check(key, _FIXED)).used

    async def get_expiry(self, key: str) -> float:
        return (await self._check(key, _FIXED)).reset_at

    async def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> bool:
        return (await self._check(key, _MOVING, amount)).allowed

    async def get_moving_window(self, key: str, limit: int, expiry: int) -> tuple[float, int]:
        return (await self._check(key, _MOVING)).as_moving()

    async def acquire_sliding_window_entry(
        self, key: str, limit: int, expiry: int, amount: int = 1
    ) -> bool:
        return (await self._check(key, _SLIDING, amount)).allowed

    async def get_sliding_window(self, key: str, expiry: int) -> tuple[int, float, int, float]:
        return (await self._check(key, _SLIDING)).as_sliding()

    async def clear(self, key: str) -> None:
        with self._best_effort("clear a count"):
            for algorithm in (_FIXED, _MOVING):  # Both strategies call this method.
                await self._client.areset(limit=LIMIT_NAME, **self._request(key, algorithm))

    async def clear_sliding_window(self, key: str, expiry: int) -> None:
        with self._best_effort("clear a count"):
            await self._client.areset(limit=LIMIT_NAME, **self._request(key, _SLIDING))

    async def reset(self) -> int | None:
        raise NotImplementedError(_NO_RESET)

    async def check(self) -> bool:
        try:
            await self._client.ausage(adapter_attributes("limits", "health"))
        except UnavailableError:
            return False
        return True

    async def _check(self, key: str, algorithm: str, cost: int = 0) -> _Window:
        decision = await self._client.acheck(cost=cost, **self._request(key, algorithm))
        await decision.arelease()
        window = self._read(decision, key, cost)
        if algorithm == _FIXED and (rest := window.forfeited(cost)):
            with self._best_effort("charge a denied hit"):
                await self._client.areport(cost=rest, **self._request(key, algorithm))
        return window


def _uri_options(uri: str) -> dict[str, Any]:
    parts = urlsplit(uri.removeprefix("async+"))
    if not parts.scheme.endswith("unix") and "@" in parts.path + parts.query + parts.fragment:
        raise ValueError("percent-encode the token in the storage URI, or set TIDEGATE_TOKEN")

    credentials, _, hosts = parts.netloc.rpartition("@")
    options: dict[str, Any] = {}
    if credentials:
        options["token"] = unquote(credentials.split(":", 1)[-1])
    if hosts or parts.path:
        parts = parts._replace(scheme=_SCHEMES[parts.scheme])
        options["url"] = [parts._replace(netloc=host).geturl() for host in hosts.split(",")]
    return options


def _client_options(options: dict[str, Any]) -> dict[str, Any]:
    """Drops the options that were meant for Redis, and parses numbers given as strings."""
    known = inspect.signature(Client).parameters
    if ignored := ", ".join(name for name in options if name not in known):
        logging.getLogger("tidegate").warning(
            "Tidegate: ignoring the storage options %s; the client takes %s",
            ignored,
            ", ".join(known),
        )

    result = {name: options[name] for name in known if options.get(name) is not None}
    for name in result.keys() & _NUMERIC_OPTIONS:
        try:
            result[name] = _NUMERIC_OPTIONS[name](result[name])
        except ValueError:
            raise ValueError(f"{name} must be a number, not {result[name]!r}") from None
    return result


def _rate_in(key: str) -> Rate:
    """Reads the rate from the end of a key, since `limits` passes no quota to a storage."""
    match key.split("/"):
        case [*_, quota, multiple, unit] if unit in TIME_TYPES:
            return Rate(int(quota), int(multiple) * TIME_TYPES[unit].seconds)
    raise ValueError("the key must end with its rate, such as /5/1/minute")

"""A decorator compatible with django-ratelimit."""

import inspect
import re
from collections.abc import Callable, Sequence
from functools import partial, wraps
from typing import Any, TypeVar, cast

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest

from .._attributes import Key, key_text
from .._client import OnFailure
from .._decision import Decision
from .._log import ThrottledLog
from .._rate import Rate, adapter_attributes
from . import _compat
from ._guard import Check, Plan, View, attributes_of, guard
from ._settings import load_function, load_on_failure

ALL = (None,)
UNSAFE = ("DELETE", "PATCH", "POST", "PUT")
UNIT_SECONDS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}
RATE_PATTERN = re.compile(r"(\d+)/(?=.)(\d*)([smhd]?|(?:sec|second|min|minute|hr|hour|day)s?)")
BLOCKED = Decision("denied", 429, body={"allowed": False, "reason": "blocked", "limits": []})

V = TypeVar("V", bound=View)
KeyFunction = Callable[[str, HttpRequest], Key]
RateValue = str | tuple[int, int]
RateFunction = Callable[[str, HttpRequest], RateValue | None]


def ratelimit(
    group: str | None = None,
    key: str | KeyFunction | None = None,
    rate: RateValue | RateFunction | None = None,
    method: str | Sequence[str | None] = ALL,
    block: bool = True,
    *,
    cost: int | Callable[[HttpRequest], int] = 1,
    on_failure: str | Callable[[HttpRequest], OnFailure] | None = None,
) -> Callable[[V], V]:
    """Limits a view to `rate`, or else by the policies for its route."""
    if callable(group):
        raise ImproperlyConfigured("write @ratelimit(...), with parentheses")
    if rate is not None and key is None:
        raise ImproperlyConfigured('rate needs a key, such as key="ip"')
    if settings.configured:  # Fail at startup if possible, otherwise on the first request.
        _compat.reject_unsupported_settings()
    log = ThrottledLog()
    key_of = _key_function(key)
    rate_of = None if rate is None else _rate_function(rate)
    mode_of = None if on_failure is None else load_on_failure(on_failure)
    methods = sorted(m.upper() for m in ([method] if isinstance(method, str) else method) if m)
    # Stacked decorators must not share a counter, or a form's field could imitate an address.
    key_name = key if isinstance(key, str) else getattr(key, "__qualname__", "")

    def identify(name: str, request: HttpRequest) -> str:
        if caller := key_text(key_of(name, request)):
            return f"{key_name}/{caller}"
        # With one shared counter, any visitor without the key could lock out all the others.
        log.warn(f"the key {key_name!r} of {name} is empty, so the request is counted by address")
        return f"{key_name}|ip/{_compat.client_network(request)}"

    def plan(name: str, request: Any) -> Plan:
        _compat.reject_unsupported_settings()
        request.limited = getattr(request, "limited", False)
        if not _compat.is_enabled() or (methods and request.method not in methods):
            return None
        units = cost(request) if callable(cost) else cost
        mode = (mode_of or _compat.on_failure)(request)
        if rate_of is None:
            return Check(
                {"group": name, **attributes_of(request, key_of(name, request))}, units, mode
            )
        written = rate_of(name, request)
        if written is None:
            return None
        limit = _parse_rate(written)
        if limit is None:
            return BLOCKED
        counter = f"{_compat.counter_prefix()}{name}/{','.join(methods)}/{identify(name, request)}"
        attributes = adapter_attributes("django-ratelimit", f"{limit}/{counter}")
        return Check(attributes, units, mode, limit.limits(limit.algorithm()))

    def decorate(view: V) -> V:
        guarded = guard(
            view, partial(plan, group or _name_of(view)), block=block, deny=_compat.deny
        )
        return cast(V, wraps(view)(guarded))

    return decorate


vars(ratelimit).update(ALL=ALL, UNSAFE=UNSAFE)  # Existing code writes `ratelimit.UNSAFE`.


def _name_of(view: View) -> str:
    """Names a view. Class-based views inherit their functions, so the class must be in the name."""
    inner = inspect.unwrap(view, stop=lambda function: isinstance(function, partial))
    if isinstance(inner, partial) and inspect.ismethod(inner.func):  # From `method_decorator`.
        owner = type(inner.func.__self__)
        return f"{owner.__module__}.{owner.__qualname__}.{inner.func.__name__}"
    while isinstance(view, partial):
        view = view.func
    named = getattr(view, "view_class", view if hasattr(view, "__qualname__") else type(view))
    return f"{named.__module__}.{named.__qualname__}"


def _key_function(key: str | KeyFunction | None) -> KeyFunction:
    match key.split(":", 1) if isinstance(key, str) else key:
        case None:
            return lambda _, request: None
        case ["ip"]:
            return lambda _, request: _compat.client_network(request)
        case ["user"]:
            return lambda _, request: _user(request)
        case ["user_or_ip"]:
            return lambda _, request: _user(request) or _compat.client_network(request)
        case ["get", name]:
            return lambda _, request: request.GET.get(name, "")
        case ["post", name]:
            return lambda _, request: request.POST.get(name, "")
        case ["header", name]:
            return lambda _, request: request.headers.get(name, "")
    return cast(KeyFunction, load_function(key))


def _user(request: HttpRequest) -> str:
    user = request.user
    return str(user.pk) if user and user.is_authenticated and user.pk is not None else ""


def _rate_function(rate: RateValue | RateFunction) -> RateFunction:
    if callable(rate) or (isinstance(rate, str) and "/" not in rate):
        return cast(RateFunction, load_function(rate))
    _parse_rate(rate)  # Fail at startup if it is invalid.
    return lambda _, request: rate


def _parse_rate(rate: RateValue) -> Rate | None:
    """Returns `None` for a rate of 0, which denies every request."""
    if isinstance(rate, tuple):
        quota, seconds = rate
    elif isinstance(rate, str) and (parts := RATE_PATTERN.fullmatch(rate.lower())):
        quota = int(parts[1])
        seconds = int(parts[2] or 1) * UNIT_SECONDS[parts[3][:1]]
    else:
        raise ImproperlyConfigured(f'rate must look like "5/m" or "100/10s", not {rate!r}')
    return Rate(quota, seconds) if quota else None

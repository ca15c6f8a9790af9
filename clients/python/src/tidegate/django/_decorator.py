"""A decorator with the arguments of django-ratelimit."""

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial, wraps
from typing import Any, TypeVar, cast

from django.core.exceptions import ImproperlyConfigured
from django.http import HttpRequest

from .._attributes import Key, network_of
from .._client import OnFailure
from .._rate import Rate
from ._guard import Check, View, attributes_of, guard
from ._settings import current_settings, load_function, load_on_failure

ALL = (None,)
UNSAFE = ("DELETE", "PATCH", "POST", "PUT")
UNIT_SECONDS = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86400}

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
    """Limits a view by the node's policy for `rate`, or else by the policies for its route."""
    if callable(group):
        raise ImproperlyConfigured("write @ratelimit(...), with parentheses")
    if rate is not None and key is None:
        raise ImproperlyConfigured('rate needs a key, such as key="ip"')
    key_of = _key_function(key)
    rate_of = None if rate is None else _rate_function(rate)
    mode_of = None if on_failure is None else load_on_failure(on_failure)
    methods = sorted(m.upper() for m in ([method] if isinstance(method, str) else method) if m)
    # Stacked decorators must not share a counter, or a form's field could imitate an address.
    key_name = key if isinstance(key, str) else getattr(key, "__qualname__", "")

    def plan(name: str, request: Any) -> Check | None:
        request.limited = getattr(request, "limited", False)
        if methods and request.method not in methods:
            return None
        units = cost(request) if callable(cost) else cost
        mode = (mode_of or current_settings().on_failure)(request)
        if rate_of is None:
            return Check(
                {"group": name, **attributes_of(request, key_of(name, request))}, units, mode
            )
        written = rate_of(name, request)
        if written is None:
            return None
        caller = key_of(name, request)
        if isinstance(caller, Mapping):
            raise ImproperlyConfigured("with rate, key must return a string")
        limit = _parse_rate(written)
        counter = f"{name}/{','.join(methods)}/{key_name}/{caller}"
        return Check(limit.attributes(counter), units, mode, limit)

    def decorate(view: V) -> V:
        guarded = guard(view, partial(plan, group or _name_of(view)), block=block)
        return cast(V, wraps(view)(guarded))

    return decorate


vars(ratelimit).update(ALL=ALL, UNSAFE=UNSAFE)  # Existing code writes `ratelimit.UNSAFE`.


def _name_of(view: View) -> str:
    """Names a view. Class-based views inherit their functions, so the class must be in the name."""
    inner = inspect.unwrap(view, stop=lambda function: isinstance(function, partial))
    if isinstance(inner, partial) and inspect.ismethod(inner.func):  # From `method_decorator`.
        owner = type(inner.func.__self__)
        return f"{owner.__module__}.{owner.__qualname__}.{inner.func.__name__}"
    named = getattr(view, "view_class", view)
    return f"{named.__module__}.{named.__qualname__}"


def _key_function(key: str | KeyFunction | None) -> KeyFunction:
    match key.split(":", 1) if isinstance(key, str) else key:
        case None:
            return lambda _, request: None
        case ["ip"]:
            return lambda _, request: _ip(request)
        case ["user"]:
            return lambda _, request: _user(request)
        case ["user_or_ip"]:
            return lambda _, request: _user(request) or _ip(request)
        case ["get", name]:
            return lambda _, request: request.GET.get(name, "")
        case ["post", name]:
            return lambda _, request: request.POST.get(name, "")
        case ["header", name]:
            return lambda _, request: request.headers.get(name, "")
    return cast(KeyFunction, load_function(key))


def _ip(request: HttpRequest) -> str:
    if not request.META.get("REMOTE_ADDR"):
        raise ImproperlyConfigured("the key needs REMOTE_ADDR, but the server has not set it")
    return network_of(request.META["REMOTE_ADDR"])


def _user(request: HttpRequest) -> str:
    return str(request.user.pk) if request.user.is_authenticated else ""


def _rate_function(rate: RateValue | RateFunction) -> RateFunction:
    if callable(rate) or (isinstance(rate, str) and "/" not in rate):
        return cast(RateFunction, load_function(rate))
    _parse_rate(rate)  # A mistake stops the service at its start.
    return lambda _, request: rate


def _parse_rate(rate: RateValue) -> Rate:
    if isinstance(rate, tuple):
        return Rate(*rate)
    parts = re.fullmatch(r"(\d+)/(?=.)(\d*)([smhd]?)", rate.lower())
    if not parts:
        raise ImproperlyConfigured(f'rate must look like "5/m" or "100/10s", not {rate!r}')
    return Rate(int(parts[1]), int(parts[2] or 1) * UNIT_SECONDS[parts[3]])

"""Lets FastAPI supply the parameters of a `key` function."""

import inspect
import sys
from collections.abc import Callable
from inspect import Parameter, Signature
from typing import Any

from starlette.requests import HTTPConnection


def dependency_for(key: Callable[..., Any] | None) -> Any:
    """Returns `Depends(key)` if the function uses `Depends`, `Header` or the like, else `None`."""
    params = sys.modules.get("fastapi.params")  # Plain Starlette applications lack it.
    if key is None or params is None:
        return None
    parameters = _parameters_of(key)
    markers = [
        marker
        for one in parameters
        for marker in (one.default, *getattr(one.annotation, "__metadata__", ()))
    ]
    if not any(isinstance(marker, params.Depends | params.Param) for marker in markers):
        return None

    first, *others = parameters
    if first.annotation is not Parameter.empty or first.default is not Parameter.empty:
        return params.Depends(key)

    # FastAPI would read a bare `request` parameter from the query string.
    async def with_request(**arguments: Any) -> Any:
        value = key(**arguments)
        return await value if inspect.isawaitable(value) else value

    signature = Signature([first.replace(annotation=HTTPConnection), *others])
    vars(with_request)["__signature__"] = signature
    return params.Depends(with_request)


def _parameters_of(function: Callable[..., Any]) -> list[Parameter]:
    for evaluates in (True, False):  # An annotation may name a type that only a checker imports.
        try:
            return list(inspect.signature(function, eval_str=evaluates).parameters.values())
        except (NameError, AttributeError, TypeError, ValueError):
            continue
    return []

"""Applications can test their limits without a node."""

import asyncio
from typing import Annotated
from unittest.mock import patch

import django.test
import pytest
from fastapi import Depends, FastAPI, Query, Request
from rest_framework.response import Response
from services import SERVICES, asgi_get, throttled_view

from tidegate import Client, Decision, NotAllowedError
from tidegate.django import ratelimit
from tidegate.fastapi import RateLimit, RateLimitMiddleware
from tidegate.testing import FakeClient


def throttle_service(options, key, scope=None):
    view = throttled_view(lambda _: Response())
    view.cls.throttle_scope = scope
    with django.test.override_settings(TIDEGATE=options):
        return view(django.test.RequestFactory().get("/api/orders"))


ALL_SERVICES = {**SERVICES, "throttle": throttle_service}


@pytest.mark.parametrize(("mode", "failure"), [(None, 200), ("closed", 503)])
@pytest.mark.parametrize("service", ALL_SERVICES)
def test_every_middleware_accepts_the_double(service, mode, failure):
    client = FakeClient(on_failure=mode)
    for change, status in [(list, 200), (client.deny, 429), (client.fail, failure)]:
        change()
        assert ALL_SERVICES[service]({"client": client}, "k").status_code == status
    assert [check["attributes"]["route"] for check in client.checks] == ["/api/orders"] * 3


@pytest.mark.parametrize("on_class", [False, True])
@pytest.mark.parametrize("service", ALL_SERVICES)
def test_every_middleware_calls_a_patched_check(service, on_class):
    client = FakeClient()
    with patch.object(
        Client if on_class else client, "check", return_value=Decision("denied", 429)
    ):
        assert ALL_SERVICES[service]({"client": client}, "k").status_code == 429


def test_the_double_has_all_methods():
    client = FakeClient()
    with client.reserve({}, costs={"tokens": 5}) as budget:
        assert budget.use(costs={"tokens": 1})
    assert client.report({}, 2) and all(client.batch([{"attributes": {}, "cost": 3}]))
    assert (client.usage({}), client.reset({}, "a")) == ([], None)
    assert [check["cost"] for check in client.checks] == [1, 2, 3]

    client.deny("monthly")
    with pytest.raises(NotAllowedError, match="monthly"):
        asyncio.run(client.areserve({}))
    client.admit()
    assert client.acquire({}, timeout=0)
    client.close()


def test_the_throttle_sends_the_scope_of_its_view():
    client = FakeClient()
    for scope in ("uploads", None):
        throttle_service({"client": client}, None, scope)
    assert [one["attributes"].get("throttle_scope") for one in client.checks] == ["uploads", None]


@pytest.mark.parametrize(("rate", "algorithm"), [("1/m", "token-bucket"), ("2/m", "fixed-window")])
def test_the_decorator_makes_a_rate_of_one_a_cooldown(rate, algorithm):
    client = FakeClient()
    with django.test.override_settings(TIDEGATE={"client": client}):
        ratelimit(key="ip", rate=rate)(lambda _: Response())(django.test.RequestFactory().get("/"))
    assert client.checks[0]["limits"][0]["algorithm"] == algorithm


def current_user(name: str = Query()):
    return {"user": name}


def with_default(request: Request, user=Depends(current_user)):  # noqa: B008
    return user


async def with_annotation(user: "Annotated[dict, Depends(current_user)]"):
    return user


def with_bare_request(request, user=Depends(current_user)):  # noqa: B008
    return user | {"method": request.scope["method"]}


@pytest.mark.parametrize("key", [current_user, with_default, with_annotation, with_bare_request])
def test_the_key_of_a_dependency_may_have_dependencies(key):
    client, app = FakeClient(), FastAPI()
    app.get("/", dependencies=[Depends(RateLimit(client, key=key))])(lambda: None)
    assert asgi_get(app, "/?name=ada&key=eve").status_code == 200
    assert client.checks[0]["attributes"]["user"] == "ada"
    assert [one["name"] for one in app.openapi()["paths"]["/"]["get"]["parameters"]] == ["name"]
    with pytest.raises(TypeError, match="RateLimit"):
        RateLimitMiddleware(app, client, key=key)

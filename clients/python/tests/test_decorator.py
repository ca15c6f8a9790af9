"""Tests django-ratelimit's decorator arguments against a real node."""

import asyncio
from types import SimpleNamespace

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.http import HttpResponse
from django.test import RequestFactory, override_settings
from django.utils.asyncio import async_unsafe
from django.utils.decorators import method_decorator
from django.views import View
from servers import PATIENCE, TOKEN

from tidegate import PolicyError
from tidegate.django import ratelimit

requests = RequestFactory()


@pytest.fixture(autouse=True)
def settings(url, hour_end):
    with override_settings(TIDEGATE={"url": url, "timeout": PATIENCE, "token": TOKEN}):
        yield


def view(request):
    return HttpResponse(str(request.limited))


@pytest.mark.parametrize("key", ["ip", "user", "user_or_ip", "get:q", "post:q", "header:x-q"])
def test_keys(key):
    def status(host, caller):
        ip = f"2001:db8:{caller}::{host}"
        request = requests.post(f"/?q={caller}", {"q": caller}, HTTP_X_Q=caller, REMOTE_ADDR=ip)
        request.user = SimpleNamespace(pk=caller, is_authenticated=True)
        return ratelimit(key=key, rate="2/h")(view)(request).status_code

    assert [status(*pair) for pair in enumerate("aaab")] == [200, 200, 429, 200]


def test_an_address_behind_nat64_counts_as_its_ipv4_address():
    limited = ratelimit("nat64", "ip", "2/h")(view)
    addresses = ["64:ff9b::709:301", "::ffff:7.9.3.1:5000", "7.9.3.1", "64:ff9b::709:302"]
    statuses = [limited(requests.get("/", REMOTE_ADDR=ip)).status_code for ip in addresses]
    assert statuses == [200, 200, 429, 200]


@pytest.mark.parametrize(("default", "own"), [("open", "closed"), ("closed", "open")])
def test_a_view_may_have_its_own_on_failure(default, own, fake):
    statuses = {"open": 200, "closed": 503}
    with override_settings(TIDEGATE={"url": fake({"failure": "dead"}).url, "on_failure": default}):
        assert ratelimit(on_failure=own)(view)(requests.get("/")).status_code == statuses[own]
        assert ratelimit()(view)(requests.get("/")).status_code == statuses[default]


def test_block_false_marks_requests_of_the_chosen_methods():
    limited = ratelimit("marks", "ip", lambda *_: (2, 3600), ratelimit.UNSAFE, block=False)(view)
    bodies = [limited(requests.generic(m, "/")).content for m in ("POST", "PUT", "POST", "GET")]
    assert bodies == [b"False", b"False", b"True", b"False"]


def test_classes_do_not_share_the_counter_of_an_inherited_method():
    decorate = method_decorator(ratelimit(key="ip", rate="2/60m"), name="dispatch")
    a, b = (decorate(type(name, (View,), {})).as_view() for name in "AB")
    assert [one(requests.options("/")).status_code for one in (a, a, a, b)] == [200, 200, 429, 200]


def test_the_key_of_an_async_view_may_query_the_database():
    class Page(View):
        @method_decorator(ratelimit(key=async_unsafe(lambda *_: "k"), rate="2/h"))
        async def get(self, request):
            return HttpResponse()

    statuses = [asyncio.run(Page.as_view()(requests.get("/"))).status_code for _ in range(3)]
    assert statuses == [200, 200, 429]


def test_an_async_class_may_have_the_decorator_on_dispatch():
    @method_decorator(ratelimit(key="ip", rate="2/h"), name="dispatch")
    class Feed(View):
        async def get(self, request):
            return HttpResponse()

    statuses = [asyncio.run(Feed.as_view()(requests.get("/"))).status_code for _ in range(3)]
    assert statuses == [200, 200, 429]


def test_stacked_rates_have_separate_counters():
    limited = ratelimit("stack", "ip", "3/h")(ratelimit("stack", "ip", "2/h")(view))
    assert statuses_from(limited, ["7.0.0.1"] * 3) == [200, 200, 429]


def test_a_missing_token_is_an_error(url, monkeypatch):
    monkeypatch.setenv("TIDEGATE_URL", url)
    monkeypatch.delenv("TIDEGATE_TOKEN", raising=False)
    with override_settings(TIDEGATE={"timeout": PATIENCE}), pytest.raises(PolicyError):
        ratelimit(key="ip", rate="2/h")(view)(requests.get("/"))


@pytest.mark.parametrize(
    "options",
    [{"rate": "2/h"}, {"key": "IP"}, {"key": "ip", "rate": "2/w"}, {"on_failure": "close"}],
)
def test_a_wrong_argument_is_an_error(options):
    with pytest.raises(ImproperlyConfigured):
        ratelimit(**options)


def statuses_from(limited, addresses, source="REMOTE_ADDR"):
    return [limited(requests.get("/", **{source: ip})).status_code for ip in addresses]


def real_ip(request):
    return request.headers["x-real-ip"]


@pytest.mark.parametrize("source", ["HTTP_X_REAL_IP", real_ip, "test_decorator.real_ip"])
def test_ip_meta_key_selects_the_address(source):
    limited = ratelimit(str(source), "ip", "2/hour")(view)
    addresses = ["7.0.0.1"] * 3 + ["7.0.0.2", "unknown"]
    with override_settings(RATELIMIT_IP_META_KEY=source):
        assert statuses_from(limited, addresses, "HTTP_X_REAL_IP") == [200, 200, 429, 200, 400]


@pytest.mark.parametrize("pattern", ["7.0.0.{}", "2001:db8:0:{}::1"])
def test_masks_group_addresses(pattern):
    limited = ratelimit("masks", "ip", "2/h")(view)
    with override_settings(RATELIMIT_IPV4_MASK=24, RATELIMIT_IPV6_MASK=48):
        assert statuses_from(limited, map(pattern.format, "123")) == [200, 200, 429]
        with override_settings(RATELIMIT_CACHE_PREFIX="other-site:"):
            assert statuses_from(limited, [pattern.format(1)]) == [200]


@pytest.mark.parametrize("key", ["get:absent", lambda *_: None])
def test_an_empty_key_is_counted_by_address(key, caplog):
    limited = ratelimit("empty", key, "2/h")(view)
    assert statuses_from(limited, ["7.0.0.1"] * 3 + ["7.0.0.2"]) == [200, 200, 429, 200]
    assert "counted by address" in caplog.text


def test_an_object_is_not_a_key():
    with pytest.raises(TypeError, match="not object"):
        ratelimit(key=lambda *_: object(), rate="2/h")(view)(requests.get("/"))


def test_settings_customize_or_disable_a_denial():
    blocked = ratelimit(key="ip", rate="0/s")(view)
    assert blocked(requests.get("/")).status_code == 429
    with override_settings(RATELIMIT_ENABLE=False):
        assert blocked(requests.get("/")).status_code == 200
    with override_settings(RATELIMIT_VIEW=lambda request, error: HttpResponse(status=418)):
        assert blocked(requests.get("/")).status_code == 418
    with override_settings(RATELIMIT_EXCEPTION_CLASS="builtins.EOFError"), pytest.raises(EOFError):
        blocked(requests.get("/"))


def test_fail_open_can_be_disabled(fake):
    options = {"url": fake({"failure": "dead"}).url}
    with override_settings(TIDEGATE=options, RATELIMIT_FAIL_OPEN=False):
        assert ratelimit()(view)(requests.get("/")).status_code == 503


@pytest.mark.parametrize("name", ["RATELIMIT_USE_CACHE", "RATELIMIT_HASH_ALGORITHM"])
def test_unsupported_settings_are_rejected_by_name(name):
    with override_settings(**{name: "x"}), pytest.raises(ImproperlyConfigured, match=name):
        ratelimit(key="ip", rate="2/h")

"""The storage, with `limits`, Flask-Limiter and slowapi against a real node."""

import asyncio
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import Barrier
from unittest.mock import patch
from urllib.parse import quote

import fastapi
import flask
import flask_limiter
import pytest
import slowapi
from conftest import POLICIES
from limits import aio, parse, strategies
from limits.storage import storage_from_string
from servers import PATIENCE, TOKEN, node_with_token, reply, wait_until
from services import asgi_get
from slowapi.middleware import SlowAPIASGIMiddleware, SlowAPIMiddleware

import tidegate.limits
from tidegate import _calls

pytestmark = pytest.mark.usefixtures("hour_end")
each_strategy = pytest.mark.parametrize("strategy", strategies.STRATEGIES)


def uri_for(url):
    return url.replace("http://", f"tidegate://:{quote(TOKEN, safe='')}@")


def limiter_for(url, strategy="fixed-window", **options):
    storage = storage_from_string(uri_for(url), timeout=PATIENCE, **options)
    return strategies.STRATEGIES[strategy](storage)


def options_for(url):
    return {"storage_uri": uri_for(url), "storage_options": {"timeout": PATIENCE}}


@contextmanager
def redis_server(folder):
    command = ["redis-server", "--port", "0", "--unixsocket", "sock", "--save", ""]
    uri = f"redis+unix://{folder}/sock"
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(storage_from_string(uri).check)
            yield uri
        finally:
            process.kill()


@pytest.fixture(scope="module")
def redis_uri(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("redis")) as uri:
        yield uri


@pytest.fixture(scope="module")
def degraded_url(tmp_path_factory):
    """A node whose Redis has stopped."""
    folder = tmp_path_factory.mktemp("outage")
    with ExitStack() as stack:
        with redis_server(folder) as uri:
            (folder / "secret").write_text("0123456789abcdef" * 4)
            store = f'[store]\nurl = "{uri}"\n'
            with socket.socket(type=socket.SOCK_DGRAM) as probe:
                probe.bind(("127.0.0.1", 0))
                port = probe.getsockname()[1]
            cluster = f'[cluster]\nlisten = "127.0.0.1:{port}"\nsecret_file = "secret"\n'
            node = node_with_token(folder, POLICIES, tables=store + cluster)
            url = f"http://{stack.enter_context(node)[0]}"
            wait_until(limiter_for(url).storage.check)
        yield url


def flask_service(key, view=lambda: "ok", deduct_when=None, **options):
    app = flask.Flask(__name__)
    limiter = flask_limiter.Limiter(lambda: key, app=app, headers_enabled=True, **options)
    app.get("/")(limiter.shared_limit("2/hour", "page", deduct_when=deduct_when)(view))
    return lambda: app.test_client().get("/")


def sync_page(request: fastapi.Request):
    return fastapi.Response()


async def async_page(request: fastapi.Request):
    return fastapi.Response()


def slowapi_service(key, view=async_page, middleware=None, **options):
    app = fastapi.FastAPI()
    app.state.limiter = slowapi.Limiter(lambda: key, ["2/hour"], headers_enabled=True, **options)
    app.add_exception_handler(429, slowapi._rate_limit_exceeded_handler)
    if middleware:
        app.add_middleware(middleware)
    app.get("/")(view if middleware else app.state.limiter.limit("2/hour")(view))
    return lambda: asgi_get(app, "/")


SERVICES = {
    "flask": flask_service,
    "slowapi-async": slowapi_service,
    "slowapi-sync": partial(slowapi_service, view=sync_page),
    "slowapi-middleware": partial(slowapi_service, middleware=SlowAPIMiddleware),
    "slowapi-asgi": partial(slowapi_service, middleware=SlowAPIASGIMiddleware),
}


@each_strategy
@pytest.mark.parametrize("service", SERVICES)
def test_matches_redis_with_one_call_per_request(url, redis_uri, hour_end, service, strategy):
    create = partial(SERVICES[service], f"{service}/{strategy}", strategy=strategy)
    get_ours = create(**options_for(url))
    get_redis = create(storage_uri=redis_uri)
    start = time.time()

    for status in (200, 200, 429, 429):
        with patch.object(_calls, "Request", wraps=_calls.Request) as calls:
            ours = get_ours()
        redis = get_redis()
        assert calls.call_count == 1
        assert ours.status_code == redis.status_code == status
        assert ours.text == redis.text

        # Redis starts a window at the first hit, and Tidegate on the hour.
        shift = 0 if strategy == "moving-window" else hour_end - (start + 3600)
        if strategy == "sliding-window-counter" and status == 429:
            shift = min(0, shift + 1800)  # One of the two hits has to age out.
        tolerance = 2 + time.time() - start
        for name in ("x-ratelimit-reset", "retry-after"):
            actual = float(ours.headers.pop(name))
            expected = float(redis.headers.pop(name))
            # With Redis, a sliding window's TTL wraps to 0 during its first millisecond.
            if strategy != "sliding-window-counter" or status == 429:
                assert actual == pytest.approx(expected + shift, abs=tolerance)
            else:
                end = hour_end - start if name == "retry-after" else hour_end
                assert actual == pytest.approx(end, abs=tolerance)
        assert dict(ours.headers) == dict(redis.headers)
        time.sleep(0.002)  # Leave that first millisecond.


@pytest.mark.parametrize("service", [flask_service, slowapi_service])
def test_concurrent_requests_report_their_own_results(url, service):
    both_charged = Barrier(2, timeout=PATIENCE)

    def view(request: fastapi.Request = None):
        both_charged.wait()
        return fastapi.Response() if request else "ok"

    get = service("concurrent", view, **options_for(url))
    with ThreadPoolExecutor(2) as pool:
        remaining = pool.map(lambda _: get().headers["x-ratelimit-remaining"], range(2))
    assert sorted(remaining) == ["0", "1"]


def test_a_result_does_not_outlive_its_request(url):
    get = flask_service("deduct", deduct_when=lambda _: True, **options_for(url))
    assert get().status_code == 200
    assert limiter_for(url).hit(parse("2/hour"), "deduct", "page")
    assert get().status_code == 429


def test_queries_from_a_view_are_never_cached(url):
    limiter = limiter_for(url)
    rate = parse("2/hour")

    def view():
        return [limiter.hit(rate, "v"), limiter_for(url).hit(rate, "v"), limiter.test(rate, "v")]

    assert flask_service("view", view, **options_for(url))().json == [True, True, False]


@each_strategy
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize(
    ("key", "quota"), [("ü &+/9/1/day", 2), ("k" * 20_000, 5000)], ids=["odd", "large"]
)
def test_hit_query_and_clear_share_a_counter(url, strategy, mode, key, quota):
    limiter = limiter_for(url, strategy)
    if mode == "async":
        storage = storage_from_string(f"async+{uri_for(url)}", timeout=PATIENCE)
        limiter = aio.strategies.STRATEGIES[strategy](storage)
    run = asyncio.run if mode == "async" else lambda result: result
    counter = (parse(f"{quota}/hour"), key, mode, strategy)

    assert run(limiter.storage.check())
    assert not run(limiter.hit(parse("0/hour")))
    assert run(limiter.test(*counter))
    hits = [run(limiter.hit(*counter, cost=cost)) for cost in (quota, 0, 1)]
    assert hits == [True, True, False]
    assert not run(limiter.test(*counter))

    run(limiter.clear(*counter))
    assert run(limiter.get_window_stats(*counter)).remaining == quota

    # As with Redis, only a fixed window charges a denied hit.
    assert not run(limiter.hit(*counter, cost=quota + 1))
    assert run(limiter.test(*counter)) == (strategy != "fixed-window")


def test_the_error_has_the_policy_that_fixes_it(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fix")
    with (
        node_with_token(folder, "policy = []") as (address, _),
        pytest.raises(tidegate.PolicyError) as error,
    ):
        limiter_for(f"http://{address}").hit(parse("9/year"))

    with node_with_token(folder, str(error.value).split("\n", 1)[1], http=f"unix:{folder}/sock"):
        limiter = limiter_for(f"tidegate+unix://{folder}/sock", on_failure="closed", token=TOKEN)
        assert limiter.hit(parse("9/year"))


def test_url_and_token_default_to_the_environment(url, monkeypatch):
    monkeypatch.setenv("TIDEGATE_URL", url)
    monkeypatch.setenv("TIDEGATE_TOKEN", TOKEN)
    assert limiter_for("tidegate://", on_failure="closed").hit(parse("7/hour"))
    with pytest.raises(tidegate.PolicyError, match="TIDEGATE_TOKEN"):
        limiter_for("tidegate://:wrong@").hit(parse("7/hour"))


def test_a_dead_node(fake, url):
    dead, rate = fake({"failure": "dead"}).url, parse("2/hour")
    lenient = limiter_for(dead, on_failure="open")
    assert lenient.hit(rate) and lenient.test(rate)
    assert not limiter_for(dead).storage.check()
    with pytest.raises(tidegate.UnavailableError):
        limiter_for(dead).hit(rate)
    assert limiter_for(f"{dead},{url.removeprefix('http://')}", on_failure="closed").hit(rate)


def test_store_failure_denial(fake):
    body = {"allowed": False, "limits": [], "reason": "store_recovering"}
    url = fake({"status": 429, "headers": {"retry-after": "7"}, "body": body}).url
    with pytest.raises(tidegate.UnavailableError):
        limiter_for(url).hit(parse("2/hour"))

    response = flask_service("flask", **options_for(url))()
    assert (response.status_code, response.headers["retry-after"]) == (503, "7")
    assert "The rate limiter failed" in response.text
    assert "x-ratelimit-limit" not in response.headers


def statuses(library, key, uri, options, limit):
    """Sends four requests. The app's own error handler responds with 599."""
    options = {"storage_uri": uri, **options}
    options["storage_options"] = dict(options.get("storage_options", {}))
    if library == "flask":
        app = flask.Flask(__name__)
        app.register_error_handler(500, lambda _: ("", 599))
        limiter = flask_limiter.Limiter(lambda: key, app=app, **options)

        @app.get("/")
        @limiter.limit("3/hour", **limit)
        def page():
            flask.g.cost = 2
            return ""

        return [app.test_client().get("/").status_code for _ in range(4)]

    app = fastapi.FastAPI()
    app.add_exception_handler(500, lambda *_: fastapi.Response(status_code=599))
    limiter = slowapi.Limiter(lambda: key, **options)
    app.get("/")(limiter.limit("3/hour", **limit)(async_page))
    return [asgi_get(app, "/", raise_app_exceptions=False).status_code for _ in range(4)]


REDIS_OPTIONS = {"socket_connect_timeout": 30, "max_connections": 5, "wrap_exceptions": True}
# The options of the limiter, and those of the route's limit.
SETTINGS = {
    **{name: ({"strategy": name}, {}) for name in strategies.STRATEGIES},
    "swallow": ({"swallow_errors": True}, {}),
    "fallback": ({"in_memory_fallback_enabled": True}, {}),
    "fallback-limits": ({"in_memory_fallback": ["1/hour"]}, {}),
    "redis-options": ({"storage_options": REDIS_OPTIONS}, {}),
    "keys": ({"key_prefix": "app", "headers_enabled": True}, {"per_method": True}),
    "cost": ({}, {"cost": 2}),
    "text-cost": ({}, {"cost": lambda *_: "2"}),
}
FLASK_SETTINGS = {
    **SETTINGS,
    "deduct": ({}, {"cost": lambda: flask.g.get("cost", 1), "deduct_when": lambda _: True}),
    "meta": ({"meta_limits": ["1/hour"]}, {"cost": 2}),
    "application": ({"application_limits": ["2/hour"], "fail_on_first_breach": False}, {}),
}


@pytest.mark.parametrize("state", ["healthy", "redis-down", "nodes-down"])
@pytest.mark.parametrize(
    ("library", "name"),
    [*(("flask", name) for name in FLASK_SETTINGS), *(("slowapi", name) for name in SETTINGS)],
)
def test_settings_match_redis(url, degraded_url, redis_uri, state, library, name):
    uris = {
        "healthy": (uri_for(url), redis_uri),
        # Nodes hide this outage from the app.
        "redis-down": (uri_for(degraded_url), redis_uri),
        "nodes-down": ("tidegate+unix:///missing", "redis+unix:///missing"),
    }[state]
    key = f"{state}-{library}-{name}"
    ours, redis = (statuses(library, key, uri, *FLASK_SETTINGS[name]) for uri in uris)
    assert ours == redis


@each_strategy
def test_clear_survives_outages(degraded_url, strategy, caplog):
    for url in (degraded_url, "tidegate+unix:///missing"):
        limiter_for(url, strategy).clear(parse("1/hour"))
    assert caplog.text.count("could not clear") == 2


def test_prefixes_keep_separate_counts(url):
    limiters = [limiter_for(url, key_prefix=prefix, max_connections="2") for prefix in "aba"]
    assert [limiter.hit(parse("1/hour")) for limiter in limiters] == [True, True, False]
    with pytest.raises(ValueError, match="key_prefix"):
        limiter_for(f"{url}/1")


@pytest.mark.parametrize("algorithm", [None, "sliding-log", "token-bucket"])
@each_strategy
def test_a_cooldown_lasts_a_full_period(url, strategy, algorithm):
    limiter = limiter_for(url, strategy, algorithm=algorithm)
    counter = (parse("1/day"), strategy, str(algorithm))
    assert limiter.hit(*counter) and not limiter.hit(*counter)
    wait = limiter.get_window_stats(*counter).reset_time - time.time()
    assert wait == pytest.approx(86400, abs=PATIENCE)
    limiter.clear(*counter)
    assert limiter.hit(*counter)


@each_strategy
@pytest.mark.parametrize("service", SERVICES)
def test_a_block_without_a_policy_is_a_429(fake, service, strategy):
    node = fake(reply(False, reason="blocked", retry_after_ms=600_000))
    response = SERVICES[service]("k", strategy=strategy, **options_for(node.url))()
    assert response.status_code == 429
    assert 590 <= int(response.headers["retry-after"]) <= 602

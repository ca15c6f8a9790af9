"""The storage, with `limits`, Flask-Limiter and slowapi against a real node."""

import fastapi
import flask
import flask_limiter
import pytest
import slowapi
from limits import parse, strategies
from limits.storage import storage_from_string
from servers import PATIENCE, real_node
from services import asgi_get

import tidegate.limits


def limiter_for(url, **options):
    uri = url.replace("http:", "tidegate:")
    return strategies.FixedWindowRateLimiter(storage_from_string(uri, timeout=PATIENCE, **options))


def options_for(url):
    return {
        "storage_uri": url.replace("http:", "tidegate:"),
        "storage_options": {"timeout": PATIENCE},
        "headers_enabled": True,
    }


def assert_two_an_hour(get):
    responses = [get() for _ in range(3)]
    assert [r.status_code for r in responses] == [200, 200, 429]
    assert [r.headers["x-ratelimit-remaining"] for r in responses] == ["1", "0", "0"]
    assert 3000 < int(responses[2].headers["retry-after"]) < 3610


def test_flask_limiter(url):
    app = flask.Flask(__name__)
    limiter = flask_limiter.Limiter(lambda: "flask", app=app, **options_for(url))
    app.get("/")(limiter.limit("2/hour")(lambda: "ok"))
    assert_two_an_hour(lambda: app.test_client().get("/"))


def test_slowapi(url):
    app = fastapi.FastAPI()
    app.state.limiter = slowapi.Limiter(lambda: "slowapi", **options_for(url))
    app.add_exception_handler(429, slowapi._rate_limit_exceeded_handler)

    @app.get("/")
    @app.state.limiter.limit("2/hour")
    async def page(request: fastapi.Request):
        return fastapi.Response()

    assert_two_an_hour(lambda: asgi_get(app, "/"))


@pytest.mark.parametrize("key", ["ü &+/9/1/day", "k" * 20_000], ids=["odd", "long"])
def test_checks_and_queries_use_the_same_counter(url, key):
    limiter, rate = limiter_for(url), parse("2/hour")
    assert limiter.storage.check()
    assert limiter.test(rate, key)
    assert [limiter.hit(rate, key, cost=cost) for cost in (0, 3, 2)] == [True, False, True]
    assert not limiter.test(rate, key)


@pytest.mark.parametrize("rate", ["3/hour", "2/minute", "9/year"])
def test_the_error_has_the_policy_that_fixes_it(url, rate, tmp_path_factory):
    with pytest.raises(tidegate.PolicyError) as error:
        limiter_for(url).hit(parse(rate), "k")
    folder = tmp_path_factory.mktemp("fix")
    with real_node(folder, str(error.value).split("\n\n")[1], f"unix:{folder}/sock"):
        limiter = limiter_for(f"tidegate+unix://{folder}/sock", on_failure="closed")
        assert limiter.hit(parse(rate), "k")


def test_the_error_names_a_policy_that_interferes(tmp_path):
    policy = """
    [[policy]]
    name = "no-preflights"
    match = { method = { not = "OPTIONS" } }
    key = ["ip"]
    limit = [{ name = "minute", quantity = 100, window = "1m" }]
    """
    with real_node(tmp_path, policy) as (address, _):
        limiter = limiter_for(f"http://{address}")
        for call in (limiter.hit, limiter.test):
            with pytest.raises(tidegate.PolicyError, match='100/60s of the policy "no-preflights"'):
                call(parse("2/hour"), "k")


def test_a_dead_node(fake, url):
    dead, rate = fake({"failure": "dead"}).url, parse("2/hour")
    assert limiter_for(dead).hit(rate) and limiter_for(dead).test(rate)
    assert not limiter_for(dead).storage.check()
    with pytest.raises(tidegate.UnavailableError):
        limiter_for(dead, on_failure="closed").hit(rate)
    assert limiter_for(f"{dead},{url.removeprefix('http://')}", on_failure="closed").hit(rate)


def test_a_refusal_because_of_the_store(fake):
    body = {"allowed": False, "limits": [], "reason": "store_recovering"}
    url = fake({"status": 429, "headers": {"retry-after": "7"}, "body": body}).url
    with pytest.raises(tidegate.UnavailableError):
        limiter_for(url).hit(parse("2/hour"))

    app = flask.Flask(__name__)
    limiter = flask_limiter.Limiter(lambda: "flask", app=app, **options_for(url))
    app.get("/")(limiter.limit("2/hour")(lambda: "ok"))
    response = app.test_client().get("/")
    assert (response.status_code, response.headers["retry-after"]) == (503, "7")
    assert "The rate limiter failed" in response.text
    assert "x-ratelimit-limit" not in response.headers


def test_what_cannot_work_is_refused(url):
    storage = limiter_for(url).storage
    for call in (
        storage.reset,
        lambda: storage.clear("k"),
        lambda: strategies.MovingWindowRateLimiter(storage),
        lambda: strategies.SlidingWindowCounterRateLimiter(storage),
    ):
        with pytest.raises(NotImplementedError):
            call()

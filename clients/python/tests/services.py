"""One test service per middleware. Each serves one request and calls `handler` in its view."""

import asyncio
from functools import partial

import django.test
import httpx
from django.http import HttpResponse
from django.urls import re_path
from fastapi import Depends, FastAPI
from rest_framework.views import APIView

from tidegate import Client
from tidegate.django import ratelimit
from tidegate.fastapi import RateLimit, RateLimitMiddleware
from tidegate.rest_framework import TidegateThrottle


def asgi_get(app, path, **transport):
    client = httpx.AsyncClient(transport=httpx.ASGITransport(app, **transport))
    return asyncio.run(client.get(f"http://service{path}"))


def fastapi_service(options, key, cost=1, handler=list, *, middleware, **others):
    client = options.get("client") or Client(**options)
    limit = {"client": client, "key": lambda _: key, "cost": lambda _: cost, **others}
    app = FastAPI(dependencies=[] if middleware else [Depends(RateLimit(**limit))])
    if middleware:
        app.add_middleware(RateLimitMiddleware, **limit)
    app.get("/api/orders")(lambda: handler())
    return asgi_get(app, "/proxy/%61pi/orders?a=1", root_path="/proxy")


def django_service(options, key, cost=1, handler=list, *, middleware, asynchronous):
    def sync_view(request):
        handler()
        return HttpResponse()

    async def async_view(request):
        return sync_view(request)

    view = async_view if asynchronous else sync_view
    if middleware:
        options = {**options, "key": lambda _: key, "cost": lambda _: cost}
    else:
        view = ratelimit(key=lambda *_: key, cost=cost)(view)
    with django.test.override_settings(
        TIDEGATE=options,
        ROOT_URLCONF=(re_path("^api/orders$", view),),
        MIDDLEWARE=["tidegate.django.RateLimitMiddleware"] if middleware else [],
    ):
        if asynchronous:
            return asyncio.run(django.test.AsyncClient().get("/%61pi/orders?a=1"))
        return django.test.Client().get("/%61pi/orders?a=1", SCRIPT_NAME="/proxy")


def throttled_view(respond, authentication=()):
    class Orders(APIView):
        authentication_classes = authentication
        throttle_classes = (TidegateThrottle,)

        def get(self, request):
            return respond(request)

    return Orders.as_view()


SERVICES = {
    "asgi": partial(fastapi_service, middleware=True),
    "dependency": partial(fastapi_service, middleware=False),
    "django": partial(django_service, middleware=True, asynchronous=False),
    "django-async": partial(django_service, middleware=True, asynchronous=True),
    "decorator": partial(django_service, middleware=False, asynchronous=False),
    "decorator-async": partial(django_service, middleware=False, asynchronous=True),
}

"""A threaded Django service behind the middleware, with default settings. It uses the blocking client."""

import os

from django.conf import settings
from django.core.servers import basehttp
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["tidegate.django.RateLimitMiddleware"],
    TIDEGATE={"url": os.environ["TIDEGATE_URL"].split(","), "key": lambda request: request.headers["X-API-Key"]},
)
urlpatterns = [path("orders", lambda request: HttpResponse("no orders"))]

# The default backlog of 10 overflows while the process is stopped.
basehttp.WSGIServer.request_queue_size = 128
basehttp.run("127.0.0.1", int(os.environ["PORT"]), get_wsgi_application(), threading=True)

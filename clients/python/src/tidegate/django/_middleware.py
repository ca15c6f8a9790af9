"""The middleware for Django."""

from django.http import HttpRequest, HttpResponseBase
from django.utils.decorators import sync_and_async_middleware

from .._attributes import key_attributes
from .._errors import NotAllowedError
from .._log import ThrottledLog
from ._guard import Check, View, attributes_of, denial, guard
from ._settings import current_settings

_log = ThrottledLog()


@sync_and_async_middleware
def RateLimitMiddleware(get_response: View) -> View:
    """A middleware that checks each request, under WSGI and ASGI."""
    current_settings()  # Fail at startup if the setting is invalid.
    middleware = guard(get_response, _plan)
    vars(middleware)["process_exception"] = _process_exception
    return middleware


def _process_exception(request: HttpRequest, error: Exception) -> HttpResponseBase | None:
    return denial(request, error.decision) if isinstance(error, NotAllowedError) else None


def _plan(request: HttpRequest) -> Check | None:
    options = current_settings()
    if options.skip and options.skip(request):
        return None
    key = options.key(request) if options.key else None
    if options.key and "HTTP_AUTHORIZATION" in request.META and not key_attributes(key):
        _log.warn(
            "`key` found no caller in a request with an Authorization header. Django REST "
            "framework authenticates after middleware, so use "
            "tidegate.rest_framework.TidegateThrottle"
        )
    cost = options.cost if isinstance(options.cost, int) else options.cost(request)
    return Check(attributes_of(request, key), cost, options.on_failure(request))

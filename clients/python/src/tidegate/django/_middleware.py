"""The middleware for Django."""

from django.http import HttpRequest
from django.utils.decorators import sync_and_async_middleware

from ._guard import Check, View, attributes_of, guard
from ._settings import current_settings


@sync_and_async_middleware
def RateLimitMiddleware(get_response: View) -> View:
    """A middleware that checks each request, under WSGI and ASGI."""
    current_settings()  # A mistake in the setting stops the service at its start.
    return guard(get_response, _plan)


def _plan(request: HttpRequest) -> Check | None:
    options = current_settings()
    if options.skip and options.skip(request):
        return None
    key = options.key(request) if options.key else None
    cost = options.cost if isinstance(options.cost, int) else options.cost(request)
    return Check(attributes_of(request, key), cost, options.on_failure(request))

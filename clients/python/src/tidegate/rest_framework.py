"""A throttle for Django REST framework. It reads the Django setting `TIDEGATE`."""

import time
from collections.abc import Callable
from typing import Any

from rest_framework.exceptions import APIException
from rest_framework.throttling import BaseThrottle

from ._attributes import Key, key_text
from ._decision import Decision
from ._passes import enter_pass, recall_pass
from ._proxies import AddressError
from .django._guard import Check, attributes_of, state_of
from .django._release import defer_release
from .django._settings import current_settings

__all__ = ["TidegateThrottle"]


class TidegateThrottle(BaseThrottle):  # type: ignore[misc]
    """Checks each request after authentication, so that token users are counted individually."""

    _retry_after: int | None = None

    def get_key(self, request: Any, view: Any) -> Key:
        """Identifies the caller: by `TIDEGATE["key"]` if set, otherwise by the attribute `user`."""
        key_of = current_settings().key
        key: Key = key_of(request) if key_of else {"user": _user_id(request.user)}
        return key

    def allow_request(self, request: Any, view: Any) -> bool:
        check = self._plan(request, view)
        # The outer limiter holds the slot, and adds the headers.
        if (earlier := recall_pass(state_of(request), check)) is not None:
            request.tidegate = earlier
            return True

        decision = request.tidegate = check.send(request) if isinstance(check, Check) else check
        view.headers.update(decision.headers)
        self._retry_after = decision.retry_after
        if decision.status == 429:
            return False
        if not decision.allowed:
            # Returning `False` would report a failure or an unknown key as a 429.
            error = APIException(decision.message, code=decision.outcome)
            error.status_code = decision.status
            raise error

        _release_after(view, decision, enter_pass(state_of(request), check, decision))
        if decision.delay:
            time.sleep(decision.delay)
        return True

    def wait(self) -> int | None:
        return self._retry_after

    def _plan(self, request: Any, view: Any) -> Check | Decision:
        options = current_settings()
        try:
            attributes = attributes_of(request, self.get_key(request, view))
        except AddressError as error:
            return error.decision
        # Unlike the route, the scope is the same for each URL of a view, such as `.json`.
        if scope := key_text(getattr(view, "throttle_scope", None)):
            attributes.setdefault("throttle_scope", scope)
        cost = options.cost if isinstance(options.cost, int) else options.cost(request)
        return Check(attributes, cost, options.on_failure(request))


def _user_id(user: Any) -> str | None:
    if user is None or not user.is_authenticated:
        return None
    if user.pk is None:
        raise TypeError("the authenticated user has no primary key; override get_key")
    return str(user.pk)


def _release_after(view: Any, decision: Decision, leave: Callable[[], None]) -> None:
    """Wraps both exits of this request's view instance, since throttles have no response hook."""
    finalize_response = view.finalize_response
    handle_exception = view.handle_exception

    def finalize_and_release(*args: Any, **kwargs: Any) -> Any:
        leave()
        response = None
        try:
            response = finalize_response(*args, **kwargs)
            return response
        finally:
            decision.finish(getattr(response, "status_code", 500))
            if not defer_release(view.request._request, response, decision):
                decision.release()

    def release_and_handle(error: Exception) -> Any:
        leave()
        decision.release()
        try:
            return handle_exception(error)
        except Exception:
            decision.finish(500)
            raise

    view.finalize_response = finalize_and_release
    view.handle_exception = release_and_handle

"""Requests to one node."""

from collections.abc import Callable

from ._address import Address
from ._breaker import Breaker
from ._connection import Request, Response
from ._deadline import Deadline
from ._errors import UnavailableError
from ._log import ThrottledLog
from ._pool import Pool
from ._steps import Steps, T


class ConnectError(UnavailableError):
    """The request was not sent, so another node may receive it."""


class Node:
    """The connections to a node, and its circuit breaker."""

    def __init__(self, address: Address, max_connections: int) -> None:
        self.breaker = Breaker()
        self.pool = Pool(address, max_connections)
        self._address = address
        self._log = ThrottledLog()

    def call(self, request: Request, read: Callable[[Response], T], deadline: Deadline) -> Steps[T]:
        """Returns what `read` makes of the response, or raises `UnavailableError`."""
        try:
            connection = yield from self.pool.acquire(deadline)
        except TimeoutError as error:
            raise UnavailableError(self._report(error, deadline)) from error
        except OSError as error:
            raise ConnectError(self._report(error, deadline)) from error
        try:
            result = read((yield from connection.exchange(request.encode(self._address), deadline)))
            self.pool.timely_answers += 1
        except (OSError, ValueError) as error:
            raise UnavailableError(self._report(error, deadline)) from error
        finally:
            self.pool.release(connection)
        self.breaker.record_success()
        return result

    def _report(self, reason: Exception, deadline: Deadline) -> str:
        self.breaker.record_failure(deadline.began)
        message = f"{self._address.url} is unavailable: {reason}"
        self._log.warn(message)
        return message

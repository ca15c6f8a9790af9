"""HTTP/1.1 on one non-blocking socket."""

import _socket
import json
import socket
import ssl
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import httptools

from ._address import Address
from ._deadline import Deadline
from ._steps import Steps, monotonic

# Stay below the node's 75 s idle timeout, so that a check never races with the close.
MAX_IDLE_SECONDS = 60.0
# A full batch response can be several MiB.
MAX_RESPONSE_BYTES = 16 << 20


class Request(NamedTuple):
    """An HTTP request for any node."""

    method: str
    path: str
    body: bytes = b""
    idempotency_key: str | None = None
    checks: int = 1
    """How many checks share this request."""
    traceparent: str | None = None
    request_id: str | None = None
    check_id: str | None = None
    is_retry: bool = False
    """Whether an earlier attempt with this `check_id` may have reached a node."""

    @property
    def is_sampled(self) -> bool:
        """Whether the caller is recording a trace of this request."""
        return self.traceparent is not None and int(self.traceparent[-2:], 16) & 1 == 1

    def encode(self, address: Address) -> bytes:
        key = f"idempotency-key: {self.idempotency_key}\r\n" if self.idempotency_key else ""
        trace = f"traceparent: {self.traceparent}\r\n" if self.traceparent else ""
        if self.request_id:
            trace += f"x-request-id: {self.request_id}\r\n"
        attempt = f"tidegate-check-id: {self.check_id}\r\n" if self.check_id else ""
        if self.check_id and self.is_retry:
            attempt += "tidegate-retry: 0\r\n"  # Lines are only ever resent whole.
        # The node responds faster if the headers and body arrive in a single write.
        return (
            f"{self.method} {address.prefix}{self.path} HTTP/1.1\r\n"
            f"{address.headers}{key}{trace}{attempt}content-length: {len(self.body)}\r\n\r\n"
        ).encode() + self.body


class Response:
    """An HTTP response. The parser fills it through the `on_` methods."""

    def __init__(self) -> None:
        self.node = 0  # The index of the node that sent it.
        self.status = 0
        self.headers: dict[str, str] = {}
        self.body = b""
        self.complete = False

    def json(self) -> Any:
        """Returns the parsed body, or `None` if it is not JSON."""
        try:
            return json.loads(self.body.decode())
        except (ValueError, RecursionError):
            return None

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_body(self, body: bytes) -> None:
        self.body += body

    def on_message_complete(self) -> None:
        self.complete = True


class Connection:
    """A keep-alive connection, which carries one request at a time."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self._socket = sock
        self._last_use = monotonic()
        self.reusable = True

    def is_stale(self) -> bool:
        """Whether the node has closed this idle connection, or soon will."""
        try:
            self._socket.recv(1)
        except (BlockingIOError, ssl.SSLWantReadError):
            return monotonic() - self._last_use > MAX_IDLE_SECONDS
        except OSError:
            pass
        return True

    def exchange(self, request: bytes, timeout: float) -> Steps[Response]:
        """Sends a request and reads its response, or raises `OSError`."""
        # If this exchange ends early, the next one would read its late response.
        self.reusable = False
        self._response = Response()
        self._parser = httptools.HttpResponseParser(self._response)
        deadline = Deadline(timeout, "timeout")
        while request:
            send = partial(self._socket.send, request)
            sent = yield from deadline.perform(self._socket, send, write=True)
            request = request[sent:]
        return (yield from self.receive(timeout))  # The timeout restarts after the write.

    def receive(self, timeout: float) -> Steps[Response]:
        """Reads the response to the last request. It can resume after a timeout."""
        deadline = Deadline(timeout, "timeout")
        response = self._response
        parser = self._parser
        size = 0
        while not response.complete:
            data = yield from deadline.perform(self._socket, partial(self._socket.recv, 65536))
            size += len(data)
            if not data:
                raise ConnectionError("the connection was closed before the end of the response")
            if size > MAX_RESPONSE_BYTES:
                raise ConnectionError("the response is too long")
            try:
                parser.feed_data(data)
            except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
                raise ConnectionError(f"the response is not HTTP/1.1: {error}") from error
        response.status = parser.get_status_code()
        closes = "close" in response.headers.get("connection", "").lower()
        self.reusable = response.status >= 200 and parser.get_http_version() == "1.1" and not closes
        self._last_use = monotonic()
        return response

    def abandon(self) -> None:
        """Half-closes, so that the node skips the check unless it has already started it."""
        # `SSLSocket.shutdown` would discard the TLS state, which a late response still needs.
        # `_socket` avoids gevent and eventlet, which track file descriptors.
        with suppress(OSError):  # The connection is already gone.
            plain = _socket.socket(fileno=self._socket.fileno())
            try:
                plain.shutdown(socket.SHUT_WR)
            finally:
                plain.detach()

    def close(self) -> None:
        self._socket.close()

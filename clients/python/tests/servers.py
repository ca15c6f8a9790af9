"""Real and fake nodes for tests."""

import json
import os
import select
import socket
import subprocess
import time
from collections import namedtuple
from contextlib import contextmanager, suppress
from http.client import parse_headers
from pathlib import Path
from threading import Thread

PROGRAM = os.environ.get("TIDEGATE", Path(__file__).parents[3] / "target/debug/tidegate")
PATIENCE = 60  # Seconds. Only a failing test waits this long.
TOKEN = "service/token-for-the-python-tests"
ADMIT = {"status": 200, "headers": {}, "body": {"allowed": True, "limits": []}}
HANGS = {"failure": "hangs"}
Received = namedtuple("Received", "path headers checks")


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_free(port):
    with suppress(OSError), socket.create_server(("127.0.0.1", port)):
        return True
    return False


@contextmanager
def base_port():
    """Claims a range of ports as tests/src/ports.rs does, since `tidegate dev` needs many."""
    for base in range(23_000, 32_600, 400):
        try:
            claim = socket.create_server(("127.0.0.1", base + 9))
        except OSError:
            continue
        with claim:
            # Servers can outlive the test run that claimed their range.
            if not all(is_free(port) for port in range(base, base + 400) if port != base + 9):
                continue
            yield base
        return
    raise AssertionError("no range of ports is free")


@contextmanager
def real_node(folder, policies="policy = []", http="127.0.0.1:0", listen=""):
    """Yields a node's address and process."""
    (folder / "policies.toml").write_text(policies)
    (folder / "node.toml").write_text(
        f'region = "local"\npolicies = "policies.toml"\n[listen]\nhttp = "{http}"\n'
        f'admin = "127.0.0.1:0"\ndeadline = "10s"\n{listen}'
    )
    log = folder / "log"
    command = [PROGRAM, "serve", "--config", folder / "node.toml", "--log-format", "json"]
    with log.open("w") as file:
        process = subprocess.Popen(command, stderr=file, env={**os.environ, "RUST_LOG": "info"})

    def ready_lines():
        assert process.poll() is None, log.read_text()
        return [line for line in log.read_text().split("\n")[:-1] if "checks are accepted" in line]

    try:
        wait_until(ready_lines)
        yield json.loads(ready_lines()[0])["http"], process
    finally:
        process.kill()
        process.wait()


def node_with_token(folder, policies, tables="", **options):
    (folder / "token").write_text(TOKEN)
    return real_node(folder, policies, listen=f'token_file = "token"\n{tables}', **options)


@contextmanager
def tcp_server(serve):
    """Yields a URL. A thread calls `serve` for each connection. Without `serve`, none listens."""

    def handle(sock):
        with sock, suppress(OSError):
            serve(sock)

    def accept():
        with suppress(OSError):
            while True:
                Thread(target=handle, args=[listener.accept()[0]], daemon=True).start()

    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if serve:
            listener.listen()
            Thread(target=accept, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)


class FakeNode:
    """Replays the responses in a test case's `node` field and records the requests.

    The script may also be a function of a request's path and of one check in it.
    """

    def __init__(self, script):
        self.script = script
        self.connections, self.requests, self.checks = [], [], []
        self.before_response = lambda: None
        self.probes = 0

    def serve(self, sock):
        self.connections.append(sock)
        with sock.makefile("rb") as file:
            while start := file.readline():
                path, headers = start.split()[1].decode(), parse_headers(file)
                if path == "/healthz":
                    self.probes += 1
                    if self.script != HANGS:
                        sock.sendall(encode(404, {}, ""))  # Health endpoints are optional.
                    continue
                body = file.read(int(headers["content-length"]))
                checks = [json.loads(line) for line in body.splitlines()] or [None]
                self.checks.extend(checks)
                self.requests.append(Received(path, headers, checks))
                self.before_response()
                script = self.script
                scripts = [script(path, one) if callable(script) else script for one in checks]
                time.sleep(scripts[0].get("after_ms", 0) / 1000)
                match scripts[0].get("failure"):
                    case "closes":
                        return
                    case "stalls":
                        sock.sendall(encode(**ADMIT)[:-15])
                    case None if path == "/v1/check/lines":
                        sock.sendall(encode(200, {}, "".join(as_line(**one) for one in scripts)))
                    case None:
                        sock.sendall(encode(**scripts[0]))


def problem(status):
    headers = {"content-type": "application/problem+json"}
    return {"status": status, "headers": headers, "body": {"status": status, "detail": "wrong"}}


def reply(allowed=True, **fields):
    body = {"allowed": allowed, "limits": [], **fields}
    return {"status": 200 if allowed else 429, "headers": {}, "body": body}


def as_line(status, headers, body, **_):
    fields = (f"{name}: {value}" for name, value in headers.items() if name != "content-type")
    return "\t".join([str(status), *fields, json.dumps(body)]) + "\n"


def encode(status, headers, body, **_):
    data = (body if isinstance(body, str) else json.dumps(body)).encode()
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status} X\r\n{lines}content-length: {len(data)}\r\n\r\n".encode() + data


class Link:
    """A proxy to a node, whose state is `up`, `down` or `loses`, as in the shared cases."""

    def __init__(self, url):
        self._node = ("127.0.0.1", int(url.rpartition(":")[2]))
        # This keeps the port while nothing listens on it.
        self._claim = socket.socket()
        self._claim.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._claim.bind(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._claim.getsockname()[1]}"
        self._state, self._sockets, self._acceptor = "down", [], None
        self.set("up")

    def set(self, state):
        previous, self._state = self._state, state
        if previous == "down" and state != "down":
            self._listener = socket.create_server(self._claim.getsockname())
            self._acceptor = Thread(target=self._accept, daemon=True)
            self._acceptor.start()
        elif previous != "down" and state == "down":
            _hang_up(self._listener)
            self._acceptor.join()
            self._listener.close()
            while self._sockets:
                _hang_up(self._sockets.pop())

    def close(self):
        self.set("down")
        self._claim.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                near = self._listener.accept()[0]
                self._sockets.append(near)
                Thread(target=self._relay, args=[near], daemon=True).start()

    def _relay(self, near):
        with near, suppress(OSError), socket.create_connection(self._node) as far:
            while True:
                source = select.select([near, far], [], [])[0][0]
                data = source.recv(65536)
                if not data or (source is far and self._state == "loses"):
                    return
                (far if source is near else near).sendall(data)


def _hang_up(sock):
    with suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)

"""A real node, and a server that plays one."""

import json
import os
import socket
import subprocess
import time
from contextlib import contextmanager, suppress
from http.client import parse_headers
from pathlib import Path
from threading import Thread

PROGRAM = os.environ.get("TIDEGATE", Path(__file__).parents[3] / "target/debug/tidegate")
PATIENCE = 60  # Seconds. Only a failing test waits this long.
ADMIT = {"status": 200, "headers": {}, "body": {"allowed": True, "limits": []}}


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


@contextmanager
def real_node(folder, policies="", http="127.0.0.1:0", listen=""):
    """Yields the address and the process of a node."""
    (folder / "policies.toml").write_text(policies)
    (folder / "node.toml").write_text(
        f'policies = "policies.toml"\n[listen]\nhttp = "{http}"\n'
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
    """Plays the field `node` of a case, and records the checks."""

    def __init__(self, script):
        self.script = script
        self.connections, self.checks, self.answers = [], [], []
        self.before_answer = lambda: None

    def serve(self, sock):
        self.connections.append(sock)
        with sock.makefile("rb") as file:
            while file.readline():
                length = int(parse_headers(file)["content-length"])
                self.checks.append(json.loads(file.read(length)))
                self.before_answer()
                match self.script.get("failure"):
                    case "closes":
                        return
                    case "stalls":
                        sock.sendall(encode(**ADMIT)[:-15])
                    case None:
                        sock.sendall(encode(**self.script))
                        self.answers.append(self.script)


def encode(status, headers, body):
    data = (body if isinstance(body, str) else json.dumps(body)).encode()
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 {status} X\r\n{lines}content-length: {len(data)}\r\n\r\n".encode() + data

"""Measures Envoy's rate-limit service against an empty tonic service. `scripts/bench scale grpc` builds both and calls it.

The generator writes prepared HTTP/2 frames, since a gRPC library would be slower than the servers.
"""

import itertools
import selectors
import signal
import socket
import statistics
import struct
import time
from pathlib import Path

from harness import MANY, ONE, PLENTY, SERVER_CORE, Program, Server, cpu_seconds, free_port

CONNECTIONS, STREAMS = 8, 16
ROUNDS, SECONDS = 5, 2
LEAVES = 50_000
DATA, HEADERS, RESET, SETTINGS, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
FIELDS = {
    ":authority": "tidegate",
    ":path": "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
    "content-type": "application/grpc",
    "te": "trailers",
    "grpc-timeout": "1000m",
}
# The first bytes of an OK response, after the gRPC length prefix.
PASSES = b"\x08\x01"


def frame(kind, flags, stream, payload=b""):
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def sized(text):
    return bytes([len(text)]) + text


# HPACK: POST and http, then the other fields. The first call adds them to the table, and later ones refer to it.
FIRST_HEAD = b"\x83\x86" + b"".join(b"\x40" + sized(name.encode()) + sized(value.encode()) for name, value in FIELDS.items())
LATER_HEAD = b"\x83\x86" + bytes(0x80 | 61 + index for index in range(len(FIELDS), 0, -1))


def message(caller):
    return encode_call([(b"route", b"route-%d" % (caller % LEAVES)), (b"api_key", b"key-%06d" % caller)])


def encode_call(entries):
    """A call with one descriptor."""
    descriptor = b"".join(b"\x0a" + sized(b"\x0a" + sized(key) + b"\x12" + sized(value)) for key, value in entries)
    request = b"\x0a" + sized(b"shop") + b"\x12" + sized(descriptor)
    return struct.pack(">BI", 0, len(request)) + request


class Connection:
    """An HTTP/2 connection that takes its calls from `messages`."""

    def __init__(self, port, messages):
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.messages, self.stream, self.unread = messages, 1, b""
        window = frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", 1 << 30))
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0) + window)

    def send(self, calls):
        frames = []
        for stream in range(self.stream, self.stream + 2 * calls, 2):
            frames.append(frame(HEADERS, END_HEADERS, stream, FIRST_HEAD if stream == 1 else LATER_HEAD))
            frames.append(frame(DATA, END_STREAM, stream, next(self.messages)))
        self.stream += 2 * calls
        self.socket.sendall(b"".join(frames))

    def receive(self):
        """Reads responses. Returns the numbers of completed and of allowed calls."""
        data, at, ended, passed = self.unread + self.socket.recv(1 << 16), 0, 0, 0
        while at + 9 <= len(data):
            head, flags = struct.unpack_from(">IB", data, at)
            kind, end = head & 0xFF, at + 9 + (head >> 8)
            if end > len(data):
                break
            if kind == DATA:
                passed += data.startswith(PASSES, at + 14)
            elif kind == HEADERS:
                ended += flags & END_STREAM
            elif kind == SETTINGS and not flags & ACK:
                self.socket.sendall(frame(SETTINGS, ACK, 0))
            elif kind in (RESET, GOAWAY):
                raise SystemExit(f"the server has ended a call or the connection: {data[at:end]}")
            at = end
        self.unread = data[at:]
        return ended, passed


def measure(server, messages):
    """Returns allowed calls per second and the server's CPU microseconds per call."""
    server.signal(signal.SIGCONT)
    with selectors.DefaultSelector() as selector:
        connections = [Connection(server.port, messages) for _ in range(CONNECTIONS)]
        for connection in connections:
            selector.register(connection.socket, selectors.EVENT_READ, connection)
            connection.send(STREAMS)
        started, cpu, passed = time.monotonic(), cpu_seconds(server.pid), 0
        while (took := time.monotonic() - started) < SECONDS:
            for key, _ in selector.select(1):
                ended, allowed = key.data.receive()
                key.data.send(ended)
                passed += allowed
        cpu = cpu_seconds(server.pid) - cpu
    for connection in connections:
        connection.socket.close()
    server.signal(signal.SIGSTOP)
    return passed / took, cpu / passed * 1e6


def node(tidegate, directory, values):
    """A node with a limit for each key below each of these values of `route`."""
    limit = f"descriptors: [{{ key: api_key, rate_limit: {{ unit: hour, requests_per_unit: {PLENTY} }} }}]"
    port = free_port()
    file, config = directory / f"{port}.yaml", directory / f"{port}.toml"
    file.write_text("domain: shop\ndescriptors:\n" + "".join(f"- {{ key: route, value: '{value}', {limit} }}\n" for value in values))
    listen = f'http = "127.0.0.1:0"\nadmin = "127.0.0.1:0"\ngrpc = "127.0.0.1:{port}"\ndrain = "0s"'
    config.write_text(f'[listen]\n{listen}\n[envoy]\ndescriptors = "{file}"\n')
    return Server(SERVER_CORE, port, tidegate, "serve", "--config", config)


def compare(tidegate, directory):
    empty = Program(Path(tidegate).parent / "examples/empty_grpc")
    small, large = node(tidegate, directory, [""]), node(tidegate, directory, (f"route-{n}" for n in range(LEAVES)))
    one, many = (itertools.cycle([message(caller) for caller in range(callers)]) for callers in (ONE, MANY))
    rows = {
        "empty tonic service": (empty, many),
        "Tidegate, one key": (small, one),
        f"Tidegate, {MANY:,} keys": (small, many),
        f"the same, with {LEAVES:,} limits in the file": (large, many),
    }
    try:
        for server in (empty, small, large):
            server.signal(signal.SIGSTOP)
        # The first round warms up.
        rounds = [[measure(*row) for row in rows.values()] for _ in range(1 + ROUNDS)][1:]
    finally:
        for server in (empty, small, large):
            server.end()
    medians = [[statistics.median(figures) for figures in zip(*row)] for row in zip(*rounds)]
    print("| server | calls/s | of the empty service | CPU µs per call |\n|---|--:|--:|--:|")
    for name, (rate, cpu) in zip(rows, medians):
        print(f"| {name} | {rate:,.0f} | {rate / medians[0][0]:.2f} | {cpu:.1f} |")

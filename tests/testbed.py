"""Ports, polling, processes, Redis and nodes for the Python tests, the benchmarks and the reference generator.

Servers listen on the loopback address, and are killed when the `ExitStack` that they were started with closes.
"""

import json
import os
import signal
import socket
import subprocess
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PROGRAM = Path(os.environ.get("TIDEGATE", ROOT / "target/debug/tidegate")).resolve()
UDP = socket.SOCK_DGRAM

_assigned_ports = set()


def free_port(kind=socket.SOCK_STREAM):
    """Returns an unused port, and never the same one twice, because its server may not have bound it yet."""
    for _ in range(100):
        with socket.socket(type=kind) as probe:
            probe.bind(("127.0.0.1", 0))
            if (port := probe.getsockname()[1]) not in _assigned_ports:
                _assigned_ports.add(port)
                return port
    raise OSError("no free ports")


def first_free_port(candidates, count=1):
    """Returns the first candidate that begins a range of `count` unused TCP ports."""
    for base in candidates:
        with suppress(OSError):
            for port in range(base, base + count):
                socket.create_server(("127.0.0.1", port)).close()
            return base
    raise OSError("no free ports")


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def wait_until(what, condition, seconds=30, interval=0.05, retry_on=(), details=lambda: ""):
    """Polls `condition` and returns its first truthy result. The exceptions in `retry_on` count as false.

    Raises `TimeoutError` after `seconds`, with the last attempt's exception and the result of `details`.
    """
    deadline = time.monotonic() + seconds
    while True:
        cause = ""
        try:
            if result := condition():
                return result
        except retry_on as error:
            cause = f": {error}"
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {seconds} s waiting until {what}{cause}\n{details()}".rstrip())
        time.sleep(interval)


def run(*command, timeout=120, **options):
    """Returns a command's standard output. Raises `RuntimeError` with all of its output if it fails."""
    words = list(map(str, command))
    done = subprocess.run(words, capture_output=True, text=True, timeout=timeout, check=False, **options)
    if done.returncode:
        raise RuntimeError(f"`{' '.join(words)}` failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def spawn(stack, *command, log=os.devnull, **options):
    """Starts a process that appends its output to `log`. With `start_new_session`, its children are killed too."""
    with open(log, "a") as output:
        options = {"stdout": output, "stderr": output, **options}
        process = stack.enter_context(subprocess.Popen(list(map(str, command)), **options))
    if options.get("start_new_session"):
        stack.callback(signal_group, process, signal.SIGKILL)
    else:
        stack.callback(process.kill)
    return process


def signal_group(process, number):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, number)


def start_redis(stack, directory, port, *settings):
    """Starts a Redis without persistence, and waits until it listens."""
    log = directory / "redis.log"
    spawn(stack, "redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "", *settings, cwd=directory, log=log)
    wait_until("Redis listens", lambda: is_listening(port), details=log.read_text)


def issue_certificate(program, directory, region):
    """Writes node.pem and node.key to a subdirectory named after the region. The first call creates ca/."""
    if not (directory / "ca").exists():
        run(program, "certs", "ca", "--out", directory / "ca")
    run(program, "certs", "region", "--region", region, "--ca", directory / "ca", "--out", directory / region)


def request(port, path, body=None, headers=None, timeout=30, method=None):
    """Sends a GET, or by default a POST if there is a JSON body. Returns the response's status and text."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=timeout)) as connection:
        connection.request(method or ("POST" if body else "GET"), path, body and json.dumps(body), headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()

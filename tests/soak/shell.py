"""Runs the commands in docs/operations.md on the soak's processes, with the stand-ins in hosts.sh."""

import os
import select
import signal
import subprocess

from guide import REDIS_PASSWORD, expect
from testbed import ROOT, signal_group

TIMEOUT_SECONDS = 120


class Shell:
    """The operator's shell, which keeps its variables and functions between blocks."""

    def __init__(self, hosts, program, directory):
        """`hosts` rewrites addresses with `localize(text)`, and serves hosts.sh with `handle(*request)`."""
        self.hosts = hosts
        self.directory = directory
        self.requests, request_fd = os.pipe()
        reply_fd, self.replies = os.pipe()
        self.log = directory / "shell.log"

        (directory / "tidegate").symlink_to(program)
        environment = {
            **os.environ,
            "PATH": f"{directory}:{os.environ['PATH']}",
            "REDISCLI_AUTH": REDIS_PASSWORD,
            "REQUEST_FD": str(request_fd),
            "REPLY_FD": str(reply_fd),
        }
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                ["bash"],
                cwd=directory,
                env=environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                bufsize=0,
                pass_fds=(request_fd, reply_fd),
                start_new_session=True,
            )
        os.close(request_fd)
        os.close(reply_fd)

        self.run((ROOT / "tests/soak/hosts.sh").read_text())

    def kill(self):
        signal_group(self.process, signal.SIGKILL)
        self.process.wait()

    def run(self, *blocks):
        """Runs the blocks, serves their requests, and returns their output."""
        offset = len(self.log.read_text())
        (self.directory / "block.sh").write_text(self.hosts.localize("\n".join(blocks)))
        self.process.stdin.write(b'source ./block.sh </dev/null; echo done >&"$REQUEST_FD"\n')

        while True:
            readable, _, _ = select.select([self.requests], [], [], TIMEOUT_SECONDS)
            request = os.read(self.requests, 4096).decode().split() if readable else []
            output = self.log.read_text(errors="replace")[offset:]
            expect(request, f"a command {'failed' if readable else 'timed out'}:\n{output[-3000:]}")
            if request == ["done"]:
                return output
            self.hosts.handle(*request)
            os.write(self.replies, b"\n")

"""Servers on this machine's loopback address, which end with their test."""

import tempfile
import unittest
from contextlib import ExitStack
from pathlib import Path

from testbed import spawn, wait_until


class WithProcesses(unittest.TestCase):
    def setUp(self):
        self.stack = ExitStack()
        self.addCleanup(self.stack.close)
        self.folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory()))

    def start(self, name, *command):
        log = self.folder / f"{name}.log"
        log.unlink(missing_ok=True)
        return spawn(self.stack, *command, cwd=self.folder, log=log)

    def wait_until(self, condition, what, seconds=120):
        """Returns the first true result. A refused connection counts as false."""
        return wait_until(what, condition, seconds, interval=0.2, retry_on=OSError, details=self.logs)

    def logs(self):
        return "".join(f"\n{log.name}:\n{log.read_text()[-2000:]}" for log in self.folder.glob("*.log"))

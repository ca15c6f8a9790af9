"""Runs the commands of docs/tutorial.md, and compares what they print with the page.

It leaves out the `sh` blocks, which only build and install.
"""

import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from servers import PATIENCE, PROGRAM, base_port, wait_until

PAGE = Path(__file__).parents[3] / "docs/tutorial.md"
FILE = re.compile(r"Save this file as `(.+?)`.*?```\w+\n(.*?)```", re.DOTALL)
SERVERS = ("tidegate dev", "uvicorn")
DAY = 86_400


def commands(page):
    """Yields each command of the `console` blocks, with its output."""
    for block in re.findall(r"```console\n(.*?)```", page, re.DOTALL):
        for step in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
            yield step.split("\n", 1)


def matches(shown, printed):
    """Whether the page shows this output. An ellipsis stands for any text."""
    pattern = ".*".join(map(re.escape, shown.strip().split("…")))
    return re.fullmatch(pattern, printed.strip(), re.DOTALL)


def test_the_commands_print_what_the_page_shows(tmp_path):
    # The tutorial's limits reset at midnight.
    if (left := DAY - time.time() % DAY) < PATIENCE:
        time.sleep(left)
    (tmp_path / "tidegate").symlink_to(Path(PROGRAM).resolve())
    path = f"{tmp_path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    options = {"cwd": tmp_path, "env": {"PATH": path}, "text": True}
    functions = []

    def start(command, shown):
        log = tmp_path / f"{command.split()[0]}.log"
        with log.open("w") as file:
            process = subprocess.Popen(command.split(), stdout=file, stderr=file, **options)
        stack.enter_context(process)
        stack.callback(process.terminate)
        wait_until(lambda: matches(shown, log.read_text()) or process.poll() is not None)
        assert process.poll() is None, log.read_text()

    def run(command):
        script = "\n".join([*functions, command])
        return subprocess.run(["sh", "-c", script], stdout=subprocess.PIPE, **options).stdout

    with ExitStack() as stack:
        base = stack.enter_context(base_port())
        page = re.sub(r"\b180(\d\d)\b", lambda port: str(base + int(port[1])), PAGE.read_text())
        page = page.replace("$ tidegate dev", f"$ tidegate dev --base-port {base}")
        for name, text in FILE.findall(page):
            (tmp_path / name).write_text(text)
        for command, shown in commands(page):
            if command.startswith(SERVERS):
                start(command, shown)
            elif re.match(r"\w+\(\)", command):
                functions.append(command)
            else:
                printed, deadline = run(command), time.monotonic() + PATIENCE
                # Counts take a moment to arrive, and reading them changes nothing.
                while command.startswith("tidegate usage") and time.monotonic() < deadline:
                    if matches(shown, printed := run(command)):
                        break
                    time.sleep(0.1)
                assert matches(shown, printed), f"$ {command}\n{printed}"

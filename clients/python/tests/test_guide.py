"""Runs the install commands and the test that README.md shows."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1]
GUIDE = (PACKAGE / "README.md").read_text()
WHEEL, GIT = re.findall(r"^pip install .*", GUIDE, re.MULTILINE)


def test_the_test_of_a_429():
    [code] = [
        block for block in re.findall(r"(?s)```python\n(.*?)```", GUIDE) if "def test_" in block
    ]
    names = {}
    exec(code, names)
    names["test_a_caller_over_its_limit_gets_a_429"]()


@pytest.mark.parametrize("command", [WHEEL, GIT], ids=["wheel", "git"])
def test_the_install_command_works_outside_the_checkout(command, tmp_path):
    # Git sets variables for its hooks that would point the commands below at the checkout.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    environment.pop("PYTHONPATH", None)

    def run(*arguments, cwd=tmp_path):
        subprocess.run(arguments, cwd=cwd, env=environment, check=True)

    repository = tmp_path / "repository"
    source = repository / "clients/python"
    shutil.copytree(PACKAGE, source, ignore=shutil.ignore_patterns(".*", "__pycache__", "dist"))
    if command == WHEEL:
        run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path, cwd=source)
    else:
        author = ("-c", "user.name=test", "-c", "user.email=test@example.invalid")
        for step in (["init", "-q"], ["add", "."], [*author, "commit", "-qm", "Add the client"]):
            run("git", *step, cwd=repository)
        # Older versions of pip need a host in the URL.
        command = re.sub(r"https://[^#]+", f"file://localhost{repository}", command)

    run(sys.executable, "-m", "venv", "venv")
    environment["PATH"] = f"{tmp_path}/venv/bin:{environment['PATH']}"
    run("sh", "-c", f"{command} --quiet --no-compile")
    shutil.rmtree(repository)
    run(
        "python",
        "-c",
        "import tidegate.fastapi, tidegate.testing as t; assert t.FakeClient().check({})",
    )

"""The images of `deploy/Dockerfile`.

If TIDEGATE_IMAGE is set, they are buildah's images of that name, tagged with their stage. Otherwise they are assembled
around the binary in TIDEGATE, which saves the release build.
"""

import json
import os
import re
from dataclasses import dataclass
from pathlib import Path

from containers import run

DEPLOY = Path(__file__).resolve().parent.parent
PROGRAM = os.environ["TIDEGATE"]


@dataclass
class Image:
    files: Path
    user: str
    entrypoint: list
    command: list


def unpack(directory, stage="runtime"):
    """Puts a stage's file system into a new folder under `directory`."""
    files = Path(directory) / "image"
    files.mkdir()
    name = os.environ.get("TIDEGATE_IMAGE")
    return from_buildah(f"{name}:{stage}", files) if name else assemble(stage, files)


def from_buildah(name, files):
    container = run("buildah", "from", "--pull-never", name).strip()
    try:
        run("cp", "--archive", run("buildah", "mount", container).strip() + "/.", str(files))
        config = json.loads(run("buildah", "inspect", container))["OCIv1"]["config"]
    finally:
        run("buildah", "rm", container)
    return Image(files, config["User"], config["Entrypoint"], config.get("Cmd", []))


def assemble(stage, files):
    run(str(DEPLOY / "image/rootfs"), PROGRAM, str(files))
    entrypoint, command = (json.loads(instruction(stage, name)) for name in ("ENTRYPOINT", "CMD"))
    return Image(files, instruction("runtime", "USER"), entrypoint, command)


def instruction(stage, name):
    """The argument of an instruction in a stage of the Dockerfile."""
    text = (DEPLOY / "Dockerfile").read_text().split(f" AS {stage}\n")[1].split("\nFROM ")[0]
    return re.search(rf"^{name} (.*)$", text, re.MULTILINE)[1]


# The arguments of a container that sets none.
COMMAND = json.loads(instruction("runtime", "CMD"))

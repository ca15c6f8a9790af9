"""The image that `deploy/Dockerfile` makes, from a program that is built already."""

import json
import os
import re
from pathlib import Path

from containers import run

DEPLOY = Path(__file__).resolve().parent.parent
PROGRAM = os.environ["TIDEGATE"]


def build(directory):
    """Assembles the file system in a new folder, with the script that the Dockerfile runs."""
    image = Path(directory) / "image"
    image.mkdir()
    run(str(DEPLOY / "image/rootfs"), PROGRAM, str(image))
    return image


def instruction(name):
    """The argument of an instruction in the Dockerfile's stage `runtime`."""
    stage = (DEPLOY / "Dockerfile").read_text().split("FROM scratch")[1].split("\nFROM ")[0]
    return re.search(rf"^{name} (.*)$", stage, re.MULTILINE)[1]


USER = instruction("USER")
ENTRYPOINT = json.loads(instruction("ENTRYPOINT"))
COMMAND = json.loads(instruction("CMD"))

"""Reads the commands in the guides, for the operations check and the soak test."""

import re
from typing import NamedTuple

from testbed import ROOT

REDIS_PASSWORD = "initial-password"


def expect(condition, message):
    if not condition:
        raise RuntimeError(message)


class Block(NamedTuple):
    language: str
    text: str


def read_blocks(page: str) -> dict[str, list[Block]]:
    """Returns the fenced blocks under each heading that has any."""
    sections = re.split(r"^##+ (.*)\n", (ROOT / page).read_text(), flags=re.MULTILINE)
    blocks = (re.findall(r"^```(\w+)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL) for text in sections[2::2])
    return {title: [Block(*block) for block in found] for title, found in zip(sections[1::2], blocks) if found}


def read_guide():
    """Returns the `sh` blocks of docs/operations.md under each heading."""
    sections = read_blocks("docs/operations.md").items()
    return {title: [block.text for block in blocks if block.language == "sh"] for title, blocks in sections}

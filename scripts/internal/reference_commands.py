"""Turns the output of clap-markdown into the blocks of `docs/reference/commands.md`, for `scripts/docs reference`."""

import re
from dataclasses import dataclass

TLS_FLAGS = ("--ca", "--cert", "--key")
ADMIN_FLAGS = ("--url", "--token-file")
# The command whose help has the usual text for each of those flags.
TYPICAL_COMMAND = "tidegate status"


@dataclass
class Command:
    name: str
    summary: str
    # The list item of each argument and option.
    items: list[str]


def render(markdown: str) -> list[str]:
    """Returns the commands with their own options, and then the options that most of them share."""
    sections = markdown.replace("###### ", "").split("\n## ")[1:]
    commands = [parse_command(section) for section in sections if "**Subcommands:**" not in section]

    typical = next(command for command in commands if command.name == TYPICAL_COMMAND)
    tls = [item for item in typical.items if flag_of(item) in TLS_FLAGS]
    admin = [item for item in typical.items if flag_of(item) in ADMIN_FLAGS]

    index = "\n".join(describe(command, [admin, tls]) for command in commands)
    introduction = "Commands that call a node also take these options, unless the list above gives them their own."
    return [index, "## Shared options", introduction, "\n".join(admin + tls)]


def describe(command: Command, groups: list[list[str]]) -> str:
    """Returns a list item with a command's arguments and its summary, and below it an item for each of its own options."""
    shared = [item for group in groups if set(group) <= set(command.items) for item in group]
    own = [item for item in command.items if item not in shared]
    arguments = [flag_of(item) for item in own if not flag_of(item).startswith("-")]

    line = f"- **`{' '.join([command.name, *arguments])}`**: {sentence(command.summary)}"
    return "\n  ".join([line, *own])


def parse_command(section: str) -> Command:
    head, rest = section.split("**Usage:**")
    name, summary = head.split("\n", 1)

    lists = re.sub(r"^\*\*\w+:\*\*$", "", rest, flags=re.MULTILINE)
    items = [parse_item(item) for item in lists.split("\n* ")[1:]]
    return Command(name.strip("`"), " ".join(summary.split()), items)


def parse_item(item: str) -> str:
    """Returns an argument or an option as a list item."""
    title, text = " ".join(item.split()).split(" — ", 1)
    text, _, values = text.partition(" Possible values: ")
    text, _, default = text.partition(" Default value: ")
    if values:
        text = f"{sentence(text)} Values: {', '.join(re.findall(r'`[^`]+`(?=[:,]|$)', values))}"

    lead = f"- {title} (default {default}): " if default else f"- {title}: "
    return lead + sentence(text)


def flag_of(item: str) -> str:
    return item.split()[1].strip("`:")


def sentence(text: str) -> str:
    return text if text.endswith((".", "…")) else text + "."

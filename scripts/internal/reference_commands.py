"""Turns the output of clap-markdown into the sections of `docs/reference/commands.md`, for `scripts/docs reference`."""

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
    usage: str
    # The list item of each argument and option.
    items: list[str]


def render(markdown: str) -> list[str]:
    """Returns blocks of Markdown, in which the options that most commands share appear once."""
    sections = markdown.replace("###### ", "").split("\n## ")[1:]
    commands = [parse_command(section) for section in sections if "**Subcommands:**" not in section]

    typical = next(command for command in commands if command.name == TYPICAL_COMMAND)
    tls = [item for item in typical.items if flag_of(item) in TLS_FLAGS]
    admin = [item for item in typical.items if flag_of(item) in ADMIN_FLAGS]
    groups = {"[admin options](#admin-options)": admin + tls, "[TLS options](#tls-options)": tls}

    blocks = [", ".join(link(command.name) for command in commands)]
    blocks += ["## Admin options", "\n".join(admin), "They include the TLS options.", "## TLS options", "\n".join(tls)]
    for position, command in enumerate(commands):
        blocks += [f"## `{command.name}`", *describe(command, commands[:position], groups)]
    return blocks


def describe(command: Command, earlier: list[Command], groups: dict[str, list[str]]) -> list[str]:
    """Returns a command's summary, its usage if that has required parts, and the options that are its own."""
    summary = sentence(command.summary)
    items = command.items

    if twin := next((other for other in earlier if other.items == items), None):
        summary += f" It takes the options of {link(twin.name)}."
        items = []
    for title, shared in groups.items():
        if set(shared) <= set(items):
            summary += f" It takes the {title}."
            items = [item for item in items if item not in shared]

    usage = "" if command.usage == f"{command.name} [OPTIONS]" else f"`{command.usage}`"
    return [summary, usage, "\n".join(items)]


def parse_command(section: str) -> Command:
    head, rest = section.split("**Usage:**")
    name, summary = head.split("\n", 1)
    usage, rest = rest.split("\n", 1)

    lists = re.sub(r"^\*\*\w+:\*\*$", "", rest, flags=re.MULTILINE)
    items = [parse_item(item) for item in lists.split("\n* ")[1:]]
    return Command(name.strip("`"), " ".join(summary.split()), usage.strip(" `"), items)


def parse_item(item: str) -> str:
    """Returns an argument or an option as one list item, with the meanings of its values nested below it."""
    head, *values = (" ".join(part.split()) for part in item.split("\n  - "))
    title, text = head.split(" — ", 1)
    text, _, choices = text.partition(" Possible values:")
    text, _, default = text.partition(" Default value: ")

    line = f"- {title} (default {default}): " if default else f"- {title}: "
    line += sentence(text)
    if choices:
        line += f" Values:{choices}."
    return "\n  - ".join([line, *map(sentence, values)])


def flag_of(item: str) -> str:
    return item.split()[1].strip("`:")


def link(name: str) -> str:
    return f"[`{name.removeprefix('tidegate ')}`](#{name.replace(' ', '-')})"


def sentence(text: str) -> str:
    return text if text.endswith((".", "…")) else text + "."

"""The examples and notes that end each command's ``--help``. Their text is in ``epilogs.md``."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import click


@cache
def sections() -> dict[str, str]:
    """The text below each heading of the file, by the command's name, such as ``node run``."""
    text = Path(__file__).with_name("epilogs.md").read_text(encoding="utf-8")
    parts = (section.partition("\n") for section in text.split("\n## ")[1:])
    return {name: body for name, _, body in parts}


def with_epilogs(command: click.Command, name: str) -> click.Command:
    """Give a command and its subcommands their epilogs."""
    # Click does not rewrap a paragraph that begins with \b.
    text = sections().get(name, "").replace("\n    $", "\n\b\nExample:\n    $", 1)
    command.epilog = re.sub(r"\n### (.*)", r"\n\1:", text) or None
    if isinstance(command, click.Group):
        for word, subcommand in command.commands.items():
            with_epilogs(subcommand, f"{name} {word}")
    return command

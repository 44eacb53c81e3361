"""Checks the commands that a page shows against the real command line, without running them."""

import shlex

import click

from headwater.cli import cli

_EXAMPLES = {"PARTITION@OFFSET": "3@12"}


def check_command(line):
    """Raises click's error for an unknown command or option, or for a missing argument."""
    program, *words = shlex.split(line)
    assert program == "headwater", line
    command, context = cli, None
    words = [_EXAMPLES.get(word, word) for word in words]
    while True:
        context = command.make_context(command.name, words, parent=context)
        if not (words := [*context._protected_args, *context.args]):
            assert not isinstance(command, click.Group) or command.invoke_without_command, line
            return
        _, command, words = command.resolve_command(context, words)


def check_commands(page):
    """Checks those of `headwater` on a page in a browser; returns all."""
    lines = page.locator(".command code").all_text_contents()
    for line in lines:
        if not line.startswith("hw."):
            check_command(line)
    return lines

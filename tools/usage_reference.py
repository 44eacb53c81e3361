"""Writes docs/cli.md from the Click commands, and docs/configuration.md from the settings' fields
and docstrings. With `--check`, it only reports a page that is out of date.

The text around the lists is in `tools/pages/`, where `$name` marks the place of each list.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import MISSING, fields
from datetime import timedelta
from pathlib import Path
from string import Template

import click

from headwater.cli import SECTIONS, cli
from headwater.config.checkpoint_policy import CheckpointPolicy
from headwater.config.services import VARIABLES
from headwater.config.settings import Config
from tools.api_reference import defined_in, tree_of

ROOT = Path(__file__).resolve().parent.parent
HEADINGS = {
    "bootstrap_servers": "Connection",
    "level": "Reads, changes and messages",
    "backup": "Storage and retention",
    "operations_sampled": "Monitoring",
    "checkpoints": "Tables and encryption",
}
"""The setting with which each section begins."""


def commands(
    command: click.Command = cli, path: str = "headwater"
) -> Iterator[tuple[str, click.Command]]:
    """Every command that is not hidden, with its full name."""
    yield path, command
    if isinstance(command, click.Group):
        ctx = click.Context(command)
        for name in command.list_commands(ctx):
            if (found := command.get_command(ctx, name)) and not found.hidden:
                yield from commands(found, f"{path} {name}")


def is_runnable(command: click.Command) -> bool:
    """Whether a command works without a subcommand."""
    return not isinstance(command, click.Group) or command.invoke_without_command


def usage(command: click.Command) -> Iterator[str]:
    """A command's arguments and required options."""
    ctx = click.Context(command)
    for parameter in command.params:
        yield from parameter.get_usage_pieces(ctx)
        if isinstance(parameter, click.Option) and parameter.required:
            yield f"{parameter.opts[0]} {parameter.metavar or str(parameter.name).upper()}"


def command_lines() -> Iterator[str]:
    """The groups of `headwater --help`, with a line for each command and subcommand."""
    runnable = [(path.split(), command) for path, command in commands() if is_runnable(command)]
    for heading, names in SECTIONS.items():
        yield f"\n## {heading}\n"
        for words, command in runnable:
            if words[1] in names:
                summary = (command.help or "").splitlines()[0]
                yield f"- `{' '.join([*words, *usage(command)])}`: {summary}"


def shown(default: object) -> str:
    """A default as you would write it."""
    match default:
        case timedelta():
            units = {"d": 86_400, "h": 3600, "m": 60}
            seconds = default.total_seconds()
            whole = (f"{seconds / n:g}{unit}" for unit, n in units.items() if seconds % n == 0)
            return next(whole, f"{seconds:g}s")
        case bool():
            return str(default).lower()
        case int() if default and default % (1 << 20) == 0:
            return f"{default >> 20} MiB"
    return str(default)


def entry(name: str, text: str, default: object) -> str:
    """The line of a setting or variable."""
    line = f"- `{name}`: {' '.join(text.replace('``', '`').split())}"
    return line if default in (None, MISSING) else f"{line} Default: `{shown(default)}`."


def setting_lines(cls: type[Config | CheckpointPolicy]) -> Iterator[str]:
    """A line for each setting, from the docstring below it."""
    tree = defined_in(tree_of(cls.__module__))[cls.__name__].node
    texts = {name: each.docstring for name, each in defined_in(tree).items() if each.docstring}
    for setting in fields(cls):
        if setting.name not in texts:
            sys.exit(f"{cls.__name__}.{setting.name} needs a docstring")
        if setting.name in HEADINGS:
            yield f"\n## {HEADINGS[setting.name]}\n"
        if setting.repr and setting.init:
            yield entry(setting.name, texts[setting.name], setting.default)


def variable_lines() -> Iterator[str]:
    """A line for each variable that stands for an option of a service."""
    options = [(path, option) for path, command in commands() for option in command.params]
    for variable in sorted(VARIABLES):
        users = {f"`{path}`": option for path, option in options if option.envvar == variable}
        option = next(iter(users.values()))
        if not isinstance(option, click.Option):
            text = f"The arguments of {' and '.join(users)}; separate several with spaces."
            yield entry(variable, text, None)
            continue
        meaning = str(option.help).replace("repeat for more", "separate several with spaces")
        text = f"`{option.opts[0]}` of {' and '.join(users)}. {meaning}"
        yield entry(variable, text, option.to_info_dict()["default"])


def main(arguments: list[str], folder: Path = ROOT / "docs") -> str | None:
    """Write or check the pages; returns the problem, if there is one."""
    lists = {
        "commands": command_lines(),
        "settings": setting_lines(Config),
        "checkpoints": setting_lines(CheckpointPolicy),
        "variables": variable_lines(),
    }
    texts = {name: "\n".join(lines).strip() for name, lines in lists.items()}
    for template in sorted(ROOT.glob("tools/pages/*.md.in")):
        page = folder / template.stem
        text = Template(template.read_text(encoding="utf-8")).substitute(texts)
        if "--check" not in arguments:
            page.write_text(text, encoding="utf-8")
        elif not page.exists() or page.read_text(encoding="utf-8") != text:
            return f"{page.name} does not match the code and tools/pages: run ./dev fmt"
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

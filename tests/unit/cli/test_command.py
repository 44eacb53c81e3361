"""The command itself: imports, errors and exit codes, and complete documentation."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from headwater import errors
from headwater.cli import COMMANDS, SECTIONS, Headwater, cli
from headwater.cli.epilogs import sections
from headwater.cli.errors import AuthenticationFailed, Exit, NoTopics, exit_code
from tools.usage_reference import commands, is_runnable, main

ROOT = Path(__file__).resolve().parents[3]
HEAVY = ("confluent_kafka", "fastavro", "asyncio", "rich", "headwater.local", "headwater.client")


EVERY = dict(commands())


@pytest.mark.parametrize("name", EVERY)
def test_every_command_has_an_example_and_every_option_has_help(name: str) -> None:
    command = EVERY[name]
    options = [each for each in command.params if isinstance(each, click.Option)]
    assert [each.name for each in options if not (each.help or each.hidden)] == []
    if is_runnable(command):
        shown = CliRunner().invoke(cli, [*name.split()[1:], "--help"]).stdout
        assert f"$ {name}" in shown, "add an example to cli/epilogs.md"


def test_examples_use_commands_and_options_that_exist() -> None:
    for name, text in sections().items():
        command = EVERY[f"headwater {name}"]
        for example in re.findall(rf"\$ headwater {name}\b([^>\n]*)", text):
            parser = command.make_parser(click.Context(command))
            _, extra, _ = parser.parse_args(shlex.split(example))
            assert not extra, name


def test_a_stale_page_fails_the_check(tmp_path: Path) -> None:
    main([], tmp_path)
    assert main(["--check"], tmp_path) is None
    (tmp_path / "configuration.md").write_text("stale")
    assert "./dev fmt" in str(main(["--check"], tmp_path))


def test_help_imports_no_slow_modules() -> None:
    """`headwater --help` imports neither Kafka's client nor any other slow module."""
    code = (
        "import sys\nfrom headwater.cli import cli\n"
        "try: cli(['--help'])\nexcept SystemExit: pass\n"
        f"print([name for name in {HEAVY!r} if name in sys.modules], file=sys.stderr)"
    )
    path = {"PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"}
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, env=path, check=True
    )
    assert done.stderr.strip() == "[]"
    assert all(name in done.stdout for name in COMMANDS)


def test_no_command_imports_kafka_to_show_its_help() -> None:
    """Every command's module can be imported without Kafka's client."""
    code = (
        "import sys\nfrom headwater.cli import COMMANDS, cli\nimport click\n"
        "for name in COMMANDS: cli.get_command(click.Context(cli), name)\n"
        "print('confluent_kafka' in sys.modules)"
    )
    path = {"PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"}
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, env=path, check=True
    )
    assert done.stdout.strip() == "False"


def test_the_overview_has_the_first_line_of_each_commands_help() -> None:
    """It contains copies of these lines, because it does not import the commands."""
    for section_ in SECTIONS.values():
        for name, (_, line) in section_.items():
            help_ = EVERY[f"headwater {name}"].help
            assert help_ is not None
            assert help_.partition("\n")[0] == line


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.HeadwaterError("x"), Exit.FAILED),
        (errors.AgentNotFound("x"), Exit.NOT_FOUND),
        (NoTopics("x"), Exit.NOT_FOUND),
        (errors.ConfigError("x"), Exit.USAGE),
        (errors.TopicMismatch("x"), Exit.USAGE),
        (AuthenticationFailed("x"), Exit.AUTHENTICATION),
        (errors.Unavailable("x"), Exit.TIMEOUT),
        (KeyboardInterrupt(), Exit.INTERRUPTED),
        (ZeroDivisionError("x"), Exit.FAILED),
    ],
    ids=repr,
)
def test_errors_become_exit_codes(error: BaseException, code: Exit) -> None:
    """An error ends the command with its documented exit code and one line, no traceback."""

    @click.command()
    def failing() -> None:
        raise error

    class Group(Headwater):
        def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command:
            return failing

    group = Group("headwater")
    result = CliRunner().invoke(group, ["failing"])
    assert result.exit_code == code
    assert "Traceback" not in result.output
    assert result.stderr.strip()


def test_rejected_credentials_exit_with_4() -> None:
    """A configuration error exits with 4 if Kafka rejected the credentials, else with 2."""
    from confluent_kafka import KafkaError, KafkaException

    error = errors.ConfigError("refused")
    error.__cause__ = KafkaException(KafkaError(KafkaError._AUTHENTICATION))
    assert exit_code(error) is Exit.AUTHENTICATION
    error.__cause__ = KafkaException(KafkaError(KafkaError.INVALID_CONFIG))
    assert exit_code(error) is Exit.USAGE


@pytest.mark.parametrize("arguments", [["frob"], ["--frob"], ["--profile", "odd", "agents"]])
def test_wrong_usage_exits_with_2(arguments: list[str]) -> None:
    """Unknown commands, options and values are usage errors."""
    assert CliRunner().invoke(cli, arguments).exit_code == Exit.USAGE


@pytest.mark.parametrize("shell", ["zsh", "fish"])
def test_completion_scripts_call_the_command(shell: str) -> None:
    """They use the name of the installed command."""
    result = CliRunner().invoke(cli, ["completion", shell])
    assert result.exit_code == Exit.OK
    assert "_HEADWATER_COMPLETE" in result.stdout


def test_no_color_removes_colour(monkeypatch: pytest.MonkeyPatch) -> None:
    """NO_COLOR removes colour even on a terminal that supports it."""

    @click.command()
    def colourful() -> None:
        click.echo(click.style("text", fg="red"))

    group = cli
    monkeypatch.setattr(type(group), "get_command", lambda self, ctx, name: colourful)
    assert "\x1b" in CliRunner().invoke(group, ["colourful"], color=True).output
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b" not in CliRunner().invoke(group, ["colourful"], color=True).output

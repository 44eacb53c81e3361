"""The ``headwater`` command: global options, the overview of its commands, and exit codes.

Each command is in a module of this package that is imported when the command runs, so that
``headwater --help`` and the shell's completion stay fast.
"""

from __future__ import annotations

import errno
import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import Any

from headwater.diagnostics.text import install_hint

try:
    import click
except ModuleNotFoundError:
    sys.exit(f"headwater's command line needs an extra: {install_hint('cli')}")

from headwater._version import __version__
from headwater.cli.epilogs import with_epilogs
from headwater.cli.errors import Exit, exit_code
from headwater.cli.output import echo, emit_exactly, say
from headwater.diagnostics.text import START_LOG, log_to_stderr, printable
from headwater.errors import HeadwaterError
from headwater.process.startup import prepare_process

log = logging.getLogger("headwater.cli")

SECTIONS = {
    "Everyday": {
        "up": ("run.local", "Start a local Kafka and all services."),
        "node": ("agents.control", "Run a node, drain it, or send it a command."),
        "start": ("agents.control", "Start agents on nodes."),
        "send": ("agents.messages", "Send a message to an agent."),
        "result": ("agents.results", "Wait for an agent's result, and print it."),
        "agents": ("agents.show", "List the agents."),
        "show": ("agents.show", "Show an agent's state, current or past."),
        "history": ("agents.show", "Show an agent's log, record by record."),
        "cancel": ("agents.results", "End agents and their descendants for good."),
        "doctor": ("setup.doctor", "Check the installation and say how to fix problems."),
    },
    "Control agents": {
        "stop": ("agents.control", "Stop agents until they are started again."),
        "pause": ("agents.control", "Pause agents: they begin no further steps."),
        "resume": ("agents.control", "Resume paused agents."),
        "wake": ("agents.control", "Call the step of waiting agents now."),
        "migrate": ("agents.control", "Move agents to another node."),
        "schedules": ("agents.schedules", "List, set, pause, resume and delete schedules."),
        "delete": ("agents.change", "Delete or erase an agent with its children."),
    },
    "Look at the fleet": {
        "console": ("fleet.console", "Show the fleet, agents and incidents in a browser."),
        "nodes": ("fleet.nodes", "List the nodes, clients and services."),
        "locate": ("fleet.nodes", "Show which node runs an agent."),
        "metrics": ("fleet.metrics", "Show states, transitions, errors, latency and throughput."),
        "audit": ("fleet.failures", "Show what was detected, decided and done, in order."),
    },
    "Messages and effects": {
        "inbox": ("agents.messages", "List an agent's unread messages."),
        "redeliver": ("agents.messages", "Deliver messages again that were set aside."),
        "dead-letters": ("agents.dead_letters", "List records that were set aside."),
        "effects": ("agents.effects", "List effects whose outcome is unknown."),
    },
    "Past states": {
        "diff": ("agents.show", "Show what changed in an agent's state."),
        "snapshots": ("agents.show", "List an agent's snapshots."),
        "checkpoint": ("agents.change", "Create, list, export and import checkpoints."),
        "restore": ("agents.change", "Restore an agent to an earlier state."),
        "fork": ("agents.change", "Create an agent from another one's state."),
    },
    "Handle failures": {
        "failures": ("fleet.failures", "List the open failures."),
        "incident": ("fleet.failures", "Show one failure: what happened and what was tried."),
        "acknowledge": ("fleet.failures", "Mark an escalated failure as being worked on."),
        "resolve": ("fleet.failures", "Mark an escalated failure as repaired."),
        "repair": ("data.recovery", "Repair an agent whose state is corrupt."),
        "skip-record": ("data.recovery", "Skip an unreadable record that blocks a partition."),
    },
    "Back up and recover": {
        "backup": ("data.backup", "Back up all agents to a storage tier."),
        "restore-cluster": ("data.backup", "Fill an empty cluster from a backup."),
        "rebuild": ("data.rebuild", "Recover by replay: derive snapshots and index from events."),
        "verify": ("data.recovery", "Verify agents: replay the log and compare."),
    },
    "Test and rehearse": {
        "demo": ("run.local", "Watch agents survive SIGKILL without losing a step."),
        "drill": ("fleet.drill", "Cause a failure and measure the recovery."),
        "recover": ("data.recovery", "Measure how long agents take to recover."),
        "replay": (
            "data.recovery",
            "Test new code on agents (to recover by replay, use `rebuild`).",
        ),
        "check": ("data.check", "Check a recorded history for a consistency level."),
    },
    "Set up and maintain": {
        "kafka": ("run.local", "Start, stop or inspect a local Kafka."),
        "topics": ("setup.topics", "Plan topics and rights, and accept replicated topics."),
        "encryption": ("setup.encryption", "Make and rotate the keys that encrypt content."),
        "prune": ("run.services", "Delete expired snapshots, checkpoints and events."),
        "upgrade": ("data.upgrade", "Raise the cluster's format to the newest one."),
        "completion": ("", "Print the shell's completion script."),
    },
    "Services": {
        "services": ("run.combined_services", "Run several services in one process."),
        "compact": ("run.services", "Run the compactor, which writes snapshots."),
        "retain": ("run.services", "Run retention, which prunes regularly."),
        "detect": ("run.services", "Run a detector, which reports failures."),
        "heal": ("run.services", "Run the recovery strategies, which repair failures."),
        "insights": ("run.services", "Publish metrics of nodes and agents."),
        "feed": ("run.feed", "Keep each agent's newest state on a JSON topic."),
        "web": ("run.web", "Serve exposed agents over HTTP."),
    },
}
"""The sections of the help: for each command its module, and its line."""

COMMANDS = {name: module for section in SECTIONS.values() for name, (module, _) in section.items()}
"""The module of each command."""


class Headwater(click.Group):
    """All commands; turns errors into messages and exit codes. Commands may return their own."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """The names of all commands."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import a command."""
        if cmd_name not in COMMANDS:
            return None
        try:
            module = import_module(f"headwater.cli.{COMMANDS[cmd_name]}".rstrip("."))
            return with_epilogs(getattr(module, cmd_name.replace("-", "_")), cmd_name)
        except ModuleNotFoundError as error:
            if error.name is None or error.name.partition(".")[0] == "headwater":
                raise
            raise click.ClickException(
                f"`headwater {cmd_name}` needs {error.name}: {install_hint('cli,local')}"
            ) from error

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the overview of the commands without importing them."""
        for heading, commands in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl([(name, line) for name, (_, line) in commands.items()])

    def main(
        self,
        args: Sequence[str] | None = None,
        prog_name: str | None = "headwater",
        complete_var: str | None = None,
        standalone_mode: bool = True,
        **extra: Any,
    ) -> Any:
        """Run a command; in standalone mode, exit with one of :class:`Exit`."""
        prog_name = prog_name or "headwater"
        run = partial(super().main, args, prog_name, complete_var, False, **extra)
        if not standalone_mode:
            return run()
        sys.exit(_run(run))


def _run(command: Callable[[], Any]) -> int:
    try:
        code = command()
    except click.ClickException as error:
        error.message = "\n".join(map(printable, error.message.split("\n")))
        error.show()
        return error.exit_code
    except click.Abort:
        say("headwater: interrupted")
        return Exit.INTERRUPTED
    except HeadwaterError as error:
        log.debug("traceback of the error", exc_info=True)
        say(f"headwater: {error}")
        return exit_code(error)
    except OSError as error:
        log.debug("traceback of the error", exc_info=True)
        _report(error)
        return Exit.FAILED
    except Exception as error:
        from headwater.process.logs import shown_error

        log.debug("traceback of the error", exc_info=True)
        say(
            f"headwater: unexpected {shown_error(error)}: this is a bug in headwater; "
            "`headwater -vv ...` shows the traceback"
        )
        return Exit.FAILED
    return code if isinstance(code, int) else Exit.OK


_CANNOT_WRITE = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EIO}


def _report(error: OSError) -> None:
    """Print which file the operating system refused, and why."""
    if error.filename is None and error.errno in _CANNOT_WRITE:
        # What is left in the buffer of stdout would raise again when the interpreter exits.
        with suppress(OSError, ValueError):
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        say(f"headwater: cannot write: {error.strerror}")
    else:
        file = "" if error.filename is None else f"{error.filename}: "
        say(f"headwater: {file}{error.strerror or error}")


def _show_version(ctx: click.Context, _: click.Parameter, wanted: bool) -> None:
    if not wanted or ctx.resilient_parsing:
        return
    echo(f"headwater {__version__}")
    ctx.exit()


@click.group(
    cls=Headwater,
    context_settings={"help_option_names": ["-h", "--help"], "show_default": True},
    epilog="`headwater COMMAND --help` has a command's options, examples and rare cases.",
)
@click.option(
    "--bootstrap-servers",
    metavar="HOST:PORT,...",
    help="Kafka's address. Default: HEADWATER_BOOTSTRAP_SERVERS, else the local Kafka.",
)
@click.option(
    "--config",
    type=click.Path(exists=True, dir_okay=False),
    help="A TOML file with settings, or a Kafka client's .properties. Default: HEADWATER_CONFIG.",
)
@click.option(
    "--profile",
    type=click.Choice(["default", "fast"], case_sensitive=False),
    help="Failover speed: leases of 3 s, or of 0.6 s. Default: HEADWATER_PROFILE.",
)
@click.option(
    "--prefix", help="Prefix of all topic names. Default: HEADWATER_PREFIX, else headwater."
)
@click.option(
    "-v",
    "--verbose",
    count=True,
    show_default=False,
    help="Log more to stderr; -vv logs everything, with tracebacks.",
)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Show the version and exit.",
)
@click.option("--announced", is_flag=True, hidden=True)
@click.pass_context
def cli(ctx: click.Context, /, verbose: int, announced: bool, **_: Any) -> None:
    """Durable, self-recovering state for AI agents on Apache Kafka.

    Results go to stdout, progress and errors to stderr. Exit codes: 0 success, 1 an item failed,
    2 usage or configuration, 3 not found, 4 authentication, 5 timeout, 130 interrupted.
    """
    if os.environ.get("NO_COLOR"):
        ctx.color = False
    log_to_stderr()
    # Debug logs of other libraries would bury Headwater's own.
    level = {0: logging.WARNING, 1: logging.INFO}.get(verbose, logging.DEBUG)
    logging.getLogger("headwater").setLevel(level)
    # `headwater up` announces all its services in one line of its own.
    logging.getLogger(START_LOG).setLevel(level if announced else logging.INFO)


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the shell's completion script.

    For bash, add `eval "$(headwater completion bash)"` to ~/.bashrc; for zsh, the same with zsh to
    ~/.zshrc; for fish, add `headwater completion fish | source` to ~/.config/fish/config.fish.
    Agent ids are completed too, from the Kafka that the options and the environment name.
    """
    from click.shell_completion import get_completion_class

    found = get_completion_class(shell)
    assert found is not None
    emit_exactly(found(cli, {}, "headwater", "_HEADWATER_COMPLETE").source())


def main() -> None:
    """The console script."""
    prepare_process()
    cli()

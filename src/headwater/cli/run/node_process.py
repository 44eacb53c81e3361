"""``headwater node run``: the process of a node, and its supervisor."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

from headwater.cli.connection import (
    NO_SERVER,
    child_command,
    environment,
    load_config,
)
from headwater.cli.options import (
    duration_option,
    number_option,
)
from headwater.cli.output import say
from headwater.diagnostics.text import install_hint, keep_loggers_enabled
from headwater.errors import ConfigError
from headwater.process.signals import exit_now

log = logging.getLogger("headwater.node")

_FIRST_SIGN_S = 120.0
"""The supervisor kills a new node that is not ready for agents within this time."""
SILENCE_S = 60.0
"""The supervisor kills a node that hangs for this long."""
_MARGIN_S = 2.0
"""A node that should have ended by itself is killed this much later."""


@click.command()
@click.argument("classes", metavar="MODULE:CLASS...", nargs=-1, required=True)
@click.option("--node-id", metavar="NAME", help="Default: HEADWATER_NODE_ID, else host and pid.")
@click.option(
    "--listen",
    metavar="HOST:PORT",
    default="127.0.0.1:0",
    help="Address of the health endpoint; port 0 picks a free one.",
)
@click.option(
    "--advertise",
    metavar="HOST:PORT",
    help="Address at which other nodes reach the health endpoint. Default: --listen.",
)
@click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory for emergency checkpoints. Default: in the user's data directory.",
)
@number_option("--threads", 32, "How many steps that are not async may run at once.")
@number_option("--max-agents", 0, "How many agents the node accepts; 0: 10,000.", least=0)
@number_option(
    "--replicas", 1000, "How many warm replicas of other nodes' agents to keep; 0: none.", least=0
)
@click.option(
    "--replica-memory",
    type=click.IntRange(min=1),
    default=64,
    metavar="MB",
    help="Limit for the total stored size of all replicas.",
)
@duration_option("--sleep-after", "10m", "How long a waiting agent keeps its place on the node.")
@click.option("--sleep/--no-sleep", default=True, help="Let waiting agents sleep.")
@duration_option("--grace", "5s", "How long steps may continue after a signal to stop.")
@click.option(
    "--supervise/--no-supervise",
    default=True,
    help="Restart the node's process when it crashes or hangs.",
)
def run(
    classes: tuple[str, ...],
    node_id: str | None,
    grace: timedelta,
    supervise: bool,
    **options: Any,
) -> int:
    """Run a node, which hosts agents.

    MODULE:CLASS names a class of agents, MODULE alone all classes that it defines. MODULE is a
    path, such as app.py, or a name; modules in the current directory are found too. SIGTERM and
    Ctrl-C drain the node: its agents move to other nodes, and it exits with 0, at most 22 s after
    --grace. A second signal stops it immediately.
    """
    from headwater.node import SHUTDOWN_S
    from headwater.process.supervise import connect_to_supervisor

    alive = connect_to_supervisor()
    if supervise and alive is None:
        # Only the node imports the application, which may set the address of Kafka.
        node_id = load_config(node_id=node_id, bootstrap_servers=NO_SERVER).node_id
        return _supervise(classes, node_id, grace.total_seconds(), options)
    try:
        from headwater.kafka.topics.settings_cache import checking_once
        from headwater.local_machine.paths import nodes_dir
        from headwater.node.debugger import allowing_breakpoints, skip_breakpoints
        from headwater.node.hosted import load_kinds
        from headwater.node.node import NodeSettings, connect_node
        from headwater.node.node import run as run_node
        from headwater.process.endpoint import Monitor
        from headwater.process.logs import withholding_content
        from headwater.process.program import log_start, stop_on_signal
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] == "headwater":
            raise
        raise ConfigError(f"a node needs {error.name}: {install_hint('node')}") from error
    # Long-running programs log at INFO by default.
    logging.getLogger("headwater").setLevel(min(logging.INFO, log.getEffectiveLevel()))
    if alive is None:
        click.get_current_context().with_resource(allowing_breakpoints())
    else:
        skip_breakpoints()
    keep_loggers_enabled()
    kinds = load_kinds(classes)
    config = load_config(node_id=node_id)
    sleep_after_s = options.pop("sleep_after").total_seconds()
    settings = NodeSettings(
        sleep_after_s=sleep_after_s if options.pop("sleep") else None,
        data_dir=options.pop("data_dir") or nodes_dir() / config.node_id,
        replica_bytes=options.pop("replica_memory") << 20,
        grace_s=grace.total_seconds(),
        **options,
    )
    log_start(config, "node")
    monitor = Monitor(config, "node")
    click.get_current_context().with_resource(withholding_content(config))
    signals = stop_on_signal(limit_s=settings.grace_s + SHUTDOWN_S, second_exits=True)
    stopping = click.get_current_context().with_resource(signals)  # until the process ends
    with monitor.serving():
        with checking_once():
            made = connect_node(config, kinds, settings, alive, stopping)
        if made is not None:
            made.report_to(monitor)
        code = 0 if made is None else run_node(made, stopping)
    # Threads of steps that never return must not keep the process alive.
    return exit_now(code)


def _supervise(
    classes: Iterable[str], node_id: str, grace_s: float, options: Mapping[str, Any]
) -> int:
    """Run this command in a supervised child process, and return its exit code."""
    from headwater.node import SHUTDOWN_S
    from headwater.process.supervise import LivenessTimeouts, run_supervised

    # The default name contains the process id: a restarted node must keep the first one.
    words = ["node", "run", *classes, "--node-id", node_id, "--grace", f"{grace_s}s"]
    for name, value in options.items():
        flag = name.replace("_", "-")
        if isinstance(value, bool):
            words.append(f"--{flag}" if value else f"--no-{flag}")
        elif value is not None:
            text = f"{value.total_seconds():f}s" if isinstance(value, timedelta) else str(value)
            words += [f"--{flag}", text]
    return run_supervised(
        f"node {node_id}",
        child_command(*words),
        environment(),
        LivenessTimeouts(
            first_s=_FIRST_SIGN_S, silence_s=SILENCE_S, orderly_s=grace_s + SHUTDOWN_S + _MARGIN_S
        ),
        say,
    )

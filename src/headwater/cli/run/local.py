"""Commands for this machine: ``up``, ``kafka`` and ``demo``."""

from __future__ import annotations

import os
import re
import signal
import socket
import sys
import textwrap
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any

import click

from headwater.cli import apps
from headwater.cli.connection import (
    NO_SERVER,
    VARIABLES,
    child_command,
    environment,
    explained,
    load_config,
    silence_client_logs,
)
from headwater.cli.errors import Exit
from headwater.cli.fleet.console import LISTEN_VARIABLE, console_socket
from headwater.cli.options import json_option
from headwater.cli.output import (
    counted,
    echo,
    emit_json,
    emit_table,
    emit_text,
    record_json,
    say,
)
from headwater.cli.run.app_process import PATIENT, AppProcess
from headwater.cli.run.app_settings import AppSettings
from headwater.cli.run.services import check_strategy, check_webhooks
from headwater.config import Config, named_servers, wants_disk_sync, without_password
from headwater.config.sources import EMPTY
from headwater.console.access import DEFAULT_ADDRESS
from headwater.diagnostics.text import install_hint, printable, shell_word
from headwater.errors import ConfigError, HeadwaterError, Unavailable
from headwater.loader import source_path
from headwater.process.services import SERVICES, is_installed, missing_services
from headwater.process.signals import handling, terminations

if TYPE_CHECKING:
    from rich.progress import Progress

    from headwater.demo.run import Result
    from headwater.local import LocalKafka, Status
    from headwater.process.supervise import Supervisor

_BROKERS = click.Choice(["1", "3"])
_CHECK_INTERVAL_S = 0.2
_SERVICES = [name for name in SERVICES if name != "compactor"]
_ANNOUNCED = {f"HEADWATER_{name}" for name in ("BOOTSTRAP_SERVERS", "PREFIX")}
_ONLY_FOR_UP = {LISTEN_VARIABLE, "HEADWATER_NODE_ID", "HEADWATER_PARTITIONS", "HEADWATER_WEB_TOKEN"}
_SILENCE_S = 60.0
"""The services' process is killed if its main thread cannot run for this long."""


@click.command()
@click.argument("specs", metavar="[APP]...", nargs=-1)
@click.option("--reload", is_flag=True, help="Load APP again when one of its files is saved.")
@click.option(
    "--brokers", type=_BROKERS, help="Brokers of the local Kafka; three replicate. Default: 1."
)
@click.option(
    "--partitions",
    type=click.IntRange(1, 1000),
    help="Partitions for agents; applies when the topics are created. Default: 12.",
)
@click.option(
    "--compactors",
    type=click.IntRange(0, 16),
    default=1,
    help="Compactors; several get a process each. 0 starts no services at all.",
)
@click.option(
    "--backup",
    metavar="URL",
    help="Location of the backup. Default: HEADWATER_BACKUP, else a directory on this machine.",
)
@click.option(
    "--console",
    metavar="HOST:PORT|off",
    envvar=LISTEN_VARIABLE,
    help=f"Address of the console. Default: {DEFAULT_ADDRESS}, or a free port.",
)
@click.option("--temporary", is_flag=True, help="Delete the data on exit.")
def up(
    specs: tuple[str, ...],
    reload: bool,
    brokers: str | None,
    partitions: int | None,
    compactors: int,
    backup: str | None,
    console: str | None,
    temporary: bool,
) -> Exit:
    """Start a local Kafka and all services.

    With APP, such as app.py or MODULE:CLASS, it also runs a node for development. That node prints
    what its agents do, and stops at breakpoint(). Variables that APP sets when it is imported, as
    by load_dotenv(), apply to everything that this command starts. The node serves APP's Exposed
    declarations over HTTP, on loopback.

    The services are the compactor, retention, a detector, the recovery strategies, a backup and
    insights. If another Kafka is configured (--bootstrap-servers, HEADWATER_BOOTSTRAP_SERVERS, the
    configuration file), or a local one is already running, uses that one and starts no broker. The
    services read their options from the environment, such as HEADWATER_SNAPSHOT_STRATEGY.

    Runs until Ctrl-C (exit code 130) or SIGTERM (0), and then stops everything that it started;
    even after a SIGKILL nothing keeps running. The data is kept for the next time.
    """
    from headwater.backup.discover import restore_advice
    from headwater.process.supervise import Supervisor

    settings = _prepare_app(specs, reload)
    load_config(bootstrap_servers=NO_SERVER)  # reports wrong settings before anything starts
    check_strategy()
    check_webhooks()
    console = console or os.environ.get(LISTEN_VARIABLE)
    size = None if brokers is None else int(brokers)
    existing = existing_kafka(size, temporary, from_app=settings.names_kafka)
    with stop_signals(), _kafka(existing, size or 1, temporary) as kafka:
        config = load_config(
            bootstrap_servers=kafka.address,
            partitions=partitions,
            create_topics=True,
            backup=backup,
        )
        partitions = _create_topics(
            config, is_local=bool(kafka.started) or _is_local(kafka.address)
        )
        if not temporary and (advice := restore_advice(config, partitions)):
            say(f"Warning: {advice}")
        place = backup_address(config, partitions, kafka.started if temporary else None)
        config = config.with_(backup=place)
        missing = missing_services(config) if compactors else dict.fromkeys(_SERVICES, "")
        if "backup" not in missing and (why := apps.backup.location_conflict(config, partitions)):
            missing["backup"] = f"change --backup or HEADWATER_BACKUP; {why}"
        with ExitStack() as last, Supervisor(say) as supervisor:
            names = [name for name in _SERVICES if name not in missing]
            if compactors == 1:
                names.insert(0, "compactor")
            else:
                _add_compactors(supervisor, config, compactors)
            wants_console = (compactors or console) and (console or "").lower() != "off"
            # This process keeps the socket, so that the address holds across restarts.
            listening = console_socket(console) if wants_console else None
            _add_services(supervisor, config, names, listening)
            _announce(config, compactors, missing, settings.names, has_node=bool(specs))
            chosen = _service_environment(config, f"{config.node_id}-node")
            environ = settings.node_environment(chosen)
            app = last.enter_context(closing(AppProcess(specs, environ, reload))) if specs else None
            _supervise(supervisor, kafka.started, app)
    return Exit.OK


def _prepare_app(specs: tuple[str, ...], reload: bool) -> AppSettings:
    """Report mistakes before anything starts. Set the application's variables, and those for
    development.
    """
    if not specs:
        if reload:
            raise click.UsageError("--reload needs your agents: headwater up app.py --reload")
        return AppSettings(specs)
    for spec in specs:
        source_path(spec.partition(":")[0])
    packages = ["aiohttp", "fsspec", "psutil"]
    if reload:
        packages.append("watchfiles")
    for package in packages:
        if not is_installed(package):
            raise ConfigError(f"this command needs {package}: {install_hint('cli,local')}")
    say(f"Importing {', '.join(specs)} ...")
    with stop_signals():
        settings = AppSettings(specs)
    if settings.names:
        say(f"The application sets {', '.join(settings.names)}.")
    variables = click.get_current_context().meta.setdefault(VARIABLES, {})
    variables |= {name: value for name, value in PATIENT.items() if name not in os.environ}
    return settings


@dataclass(slots=True)
class _Kafka:
    """The Kafka in use; ``started`` if this command started it."""

    address: str
    started: LocalKafka | None = None


def existing_kafka(brokers: int | None, temporary: bool, *, from_app: bool = False) -> str | None:
    """The address of the Kafka to use; None if a local one is to be started.

    A configured Kafka comes first, then a local one that is running, unless the options require
    another: a temporary one, or one with another number of ``brokers``. An address ``from_app``
    gives way to these options. It may also be that of the local Kafka, which has yet to start.
    """
    from headwater.local import SIZES, running_bootstrap_servers

    address = named_servers(environment())
    if address and from_app and (brokers or temporary or _is_vacant(address)):
        say(f"Using a local Kafka in place of the application's {address}.")
    elif address:
        if brokers or temporary:
            raise click.UsageError(
                f"--brokers and --temporary start a local Kafka, but {address} is configured; omit "
                "them, or unset HEADWATER_BOOTSTRAP_SERVERS"
            )
        return address
    return None if temporary else running_bootstrap_servers([brokers] if brokers else SIZES)


def _is_vacant(address: str) -> bool:
    """Whether these brokers are all on this machine, and none of them is running."""
    from headwater.local_machine.kafka_clusters import LOOPBACK

    local = re.compile(rf"(?:\w+://)?(localhost|{re.escape(LOOPBACK)})(?::(\d{{1,5}}))?")
    for each in address.split(","):
        if (found := local.fullmatch(each)) is None:
            return False
        try:
            socket.create_connection((found[1], int(found[2] or 9092)), 1.0).close()
        except TimeoutError:  # a slow broker is there, too
            pass
        except OSError:
            continue
        return False
    return True


@contextmanager
def _kafka(existing: str | None, brokers: int, temporary: bool) -> Iterator[_Kafka]:
    from headwater.local import LocalKafka, data_dir

    if existing:
        say(f"Using the Kafka at {existing}.")
        yield _Kafka(existing)
        return
    directory = data_dir(brokers)
    data = "temporary data" if temporary else f"data in {directory}"
    say(f"Starting a local Kafka: {counted(brokers, 'broker')}, {data} ...")
    properties = _broker_properties(brokers)
    with LocalKafka(
        brokers, data_dir=None if temporary else directory, properties=properties
    ) as kafka:
        yield _Kafka(kafka.bootstrap_servers, kafka)


def _broker_properties(brokers: int) -> dict[str, str]:
    from headwater.local.settings import NO_SYNC, running_properties

    return running_properties(brokers) | ({} if wants_disk_sync() else NO_SYNC)


def backup_address(config: Config, partitions: int, temporary: LocalKafka | None) -> str | None:
    """Where the backup goes; None if that has to be configured: processes on other machines could
    not read a directory of this one. That of a ``temporary`` Kafka is deleted with its data.
    """
    from headwater.local_machine.kafka_clusters import LOOPBACK

    if config.backup or not is_installed("fsspec"):
        return config.backup
    if temporary is not None:
        return str(temporary.status.data_dir / "backup")
    servers = config.bootstrap_servers.split(",")
    if all(each.rpartition(":")[0] in (LOOPBACK, "localhost") for each in servers):
        return str(apps.backup.local_place(config, partitions))
    return None


def _is_local(address: str) -> bool:
    """Whether these are brokers of a local Kafka that runs on its default data directory."""
    named = _servers(address)
    return any(named <= _servers(each.bootstrap_servers) for each in _running(None))


def _servers(address: str) -> set[str]:
    return {each.strip().replace("localhost:", "127.0.0.1:") for each in address.split(",")}


def _create_topics(config: Config, *, is_local: bool) -> int:
    from headwater.cli.setup.doctor import missing_topics
    from headwater.kafka.topics.setup import connect_fleet

    silence_client_logs()
    try:
        if is_local:
            _sync_local_cluster(config)
        if missing := missing_topics(config):
            say(f"Creating topics {', '.join(missing)} ...")
        partitions = connect_fleet(config)
    except Unavailable as error:
        raise explained(config, error) from error
    say(f"Topics {config.prefix}* are ready, with {counted(partitions, 'partition')} for agents.")
    _add_missing_settings(config)
    return partitions


def _sync_local_cluster(config: Config) -> None:
    """Make a running local Kafka sync, including topics that have a setting of their own."""
    from headwater.cli.setup.topics import fix_settings
    from headwater.kafka import clients
    from headwater.kafka.topics.durability import set_on_broker
    from headwater.kafka.topics.setup import find_unsynced
    from headwater.local.settings import SYNC

    if not config.disk_sync:
        return
    cluster = clients.metadata(clients.admin(config), config)
    for broker in sorted(cluster.brokers):
        if set_on_broker(config, broker, SYNC):
            say(f"Broker {broker} now syncs each write to the disk.")
    fix_settings(config, find_unsynced(config, cluster, sorted(cluster.topics)))


def _add_missing_settings(config: Config) -> None:
    """Topics that an earlier release made lack some. What a topic sets itself is left as it is."""
    from headwater.cli.setup.topics import fix_settings
    from headwater.kafka.topics.setup import find_problems

    try:
        fix_settings(config, [each for each in find_problems(config) if each.inherited])
    except HeadwaterError as error:
        say(f"Topic settings were not updated: {error}")


def _add_compactors(supervisor: Supervisor, config: Config, count: int) -> None:
    for number in range(1, count + 1):
        # Node ids must be unique among processes.
        environ = _service_environment(config, f"{config.node_id}-compactor-{number}")
        supervisor.add(f"compactor {number}", child_command("--announced", "compact"), environ)


def _add_services(
    supervisor: Supervisor, config: Config, names: list[str], console: socket.socket | None
) -> None:
    """One process for all, apart from this one: its crash must not end the brokers."""
    from headwater.process.supervise import LivenessTimeouts

    words = names if console is None else [*names, "console", f"--socket-fd={console.fileno()}"]
    if words:
        supervisor.add(
            "services",
            child_command("--announced", "services", *words),
            _service_environment(config, config.node_id),
            LivenessTimeouts(silence_s=_SILENCE_S),
            [] if console is None else [console.fileno()],
        )


def _service_environment(config: Config, node_id: str) -> dict[str, str]:
    environ = environment() | {
        "HEADWATER_BOOTSTRAP_SERVERS": config.bootstrap_servers,
        "HEADWATER_NODE_ID": node_id,
    }
    if config.backup is not None:
        environ["HEADWATER_BACKUP"] = config.backup
    return environ


def _announce(
    config: Config,
    compactors: int,
    missing: Mapping[str, str],
    of_app: list[str],
    *,
    has_node: bool,
) -> None:
    running = [name for name in _SERVICES if name not in missing]
    services = [counted(compactors, "compactor"), *running] if compactors else ["no services"]
    say(f"Running for {config.prefix}* at {config.bootstrap_servers}: {', '.join(services)}.")
    for name, remedy in missing.items():
        if remedy:
            say(f"Not running: {name}. To add it: {remedy}")
    if config.backup and "backup" in running:
        say(f"The backup is in {without_password(config.backup)}.")
    say("Ctrl-C stops everything. In another terminal:")
    say("")
    echo(f"export HEADWATER_BOOTSTRAP_SERVERS={shell_word(config.bootstrap_servers)}")
    if config.prefix != "headwater.":
        echo(f"export HEADWATER_PREFIX={shell_word(config.prefix or EMPTY)}")
    say("")
    # Only their names: the values may be secrets.
    if others := [name for name in of_app if name not in _ANNOUNCED | _ONLY_FOR_UP]:
        say(f"It also needs the application's {', '.join(others)}.")
        say("If they are in .env, put `dotenv run --` before each command.")
    first = "start ID --kind KIND" if has_node else "demo"
    say(f"and try:  headwater {first}   |   headwater agents   |   headwater doctor")


def _supervise(supervisor: Supervisor, kafka: LocalKafka | None, app: AppProcess | None) -> None:
    try:
        while True:
            supervisor.tend()
            if app is not None:
                app.tend()
            if kafka is not None:
                _restart_brokers(kafka)
            time.sleep(_CHECK_INTERVAL_S)
    finally:
        _ignore_signals()
        with suppress(OSError):  # the terminal may have been closed
            say("stopping ...")
        if app is not None:
            app.stop_soon()


def _restart_brokers(kafka: LocalKafka) -> None:
    ended = [node for node in kafka.status.nodes if node.pid is None]
    for node in ended:
        say(f"broker {node.id} has ended; restarting it (its log: {node.log})")
    if ended:
        try:
            kafka.start_node(*(node.id for node in ended))
        except (HeadwaterError, OSError) as error:  # the disk may be full
            say(str(error))
            time.sleep(1.0)


@contextmanager
def stop_signals(status: Exit = Exit.OK) -> Iterator[None]:
    """Within the block, SIGTERM and SIGHUP end the program with ``status``, as Ctrl-C interrupts
    it: its ``finally`` blocks run.
    """

    def leave(number: int, frame: FrameType | None) -> None:
        raise SystemExit(status)

    leaving = terminations()
    try:
        with handling([signal.SIGINT], signal.default_int_handler), handling(leaving, leave):
            yield
    except SystemError as error:
        # The signal came while a Kafka client was freed, whose destructor leaves the exception set.
        if isinstance(error.__cause__, KeyboardInterrupt | SystemExit):
            raise error.__cause__ from None
        raise


def _ignore_signals() -> None:
    # Stopping takes a second or two. SIGKILL still works: watchdogs then stop the children.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)


@click.group()
def kafka() -> None:
    """Start, stop or inspect a local Kafka.

    It keeps running after the command ends, until `headwater kafka stop`.
    """


_data_dir_option = click.option(
    "--data-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Kafka's data directory. Default: in your own data directory.",
)


def _offered_version(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    from headwater.local_machine.kafka_releases import choose_version

    try:
        return choose_version(value) if value else None
    except HeadwaterError as error:
        raise click.BadParameter(str(error)) from error


@kafka.command("start")
@click.option("--brokers", type=_BROKERS, default="1", help="Number of brokers.")
@_data_dir_option
@click.option(
    "--port",
    type=click.IntRange(1024, 65_000),
    help="The first broker's port. Default: 9092, or a free one if that is taken.",
)
@click.option(
    "--version",
    metavar="VERSION",
    callback=_offered_version,
    help="Kafka's release: 4.3, 3.9 or 3.5. Default: that of the existing data, else the newest.",
)
def start_kafka(brokers: str, data_dir: Path | None, port: int | None, version: str | None) -> None:
    """Start Kafka with its existing data, and print its address.

    Three brokers replicate, and fail over within two seconds; one broker uses less memory.
    """
    from headwater.local import LocalKafka
    from headwater.local import data_dir as default

    directory = data_dir or default(int(brokers), version)
    cluster = LocalKafka.find(directory)
    if (
        cluster is not None
        and cluster.status.running
        and len(cluster.nodes) == int(brokers)
        and version in (None, cluster.status.kafka)
    ):
        say("Kafka is already running.")
    else:
        cluster = LocalKafka(
            int(brokers),
            data_dir=directory,
            detached=True,
            port=port,
            version=version,
            properties=_broker_properties(int(brokers)),
        ).start()
        status = cluster.status
        count = counted(len(status.nodes), "broker")
        say(f"Kafka {status.kafka} is running ({count}, data in {directory}).")
        option = "" if data_dir is None else f" --data-dir {shell_word(str(directory))}"
        say(f"Stop it with: headwater kafka stop{option}")
    silence_client_logs()
    own = Config(bootstrap_servers=cluster.bootstrap_servers, disk_sync=wants_disk_sync())
    _sync_local_cluster(own)
    _warn_if_unused([cluster.status])
    echo(cluster.bootstrap_servers)


@kafka.command("stop")
@_data_dir_option
def stop_kafka(data_dir: Path | None) -> None:
    """Stop Kafka; its data is kept for the next start."""
    running = _running(data_dir)
    for cluster in running:
        status = cluster.status
        cluster.stop()
        say(f"Stopped Kafka at {status.bootstrap_servers}; its data is in {status.data_dir}.")
    if not running:
        say("No local Kafka is running.")


@kafka.command("status")
@_data_dir_option
@json_option
def kafka_status(data_dir: Path | None, as_json: bool) -> None:
    """Show which local Kafka is running, and where."""
    found: list[Status] = [cluster.status for cluster in _running(data_dir)]
    if as_json:
        emit_json([record_json(each) for each in found])
        return
    for each in found:
        state = "running" if each.running else "partly running"
        count = counted(len(each.nodes), "broker")
        echo(f"{each.bootstrap_servers}  Kafka {each.kafka}, {count}, {state}")
        echo(f"  data  {each.data_dir}")
        for node in each.nodes:
            process = f"process {node.pid}" if node.pid else "not running"
            echo(f"  broker {node.id}  port {node.port}  {process}")
    if not found:
        say("No local Kafka is running; start one with: headwater kafka start")
    _warn_if_unused(found)


def _running(data_dir: Path | None) -> list[LocalKafka]:
    from headwater.local.cluster import LocalKafka, running_clusters

    if data_dir is None:
        return running_clusters()
    found = LocalKafka.find(data_dir)
    return [found] if found else []


def _warn_if_unused(shown: list[Status]) -> None:
    if address := os.environ.get("HEADWATER_BOOTSTRAP_SERVERS"):
        named = _servers(address)
        if all(named.isdisjoint(each.bootstrap_servers.split(",")) for each in shown):
            say(
                f"HEADWATER_BOOTSTRAP_SERVERS is set: other commands use {address}, not this Kafka."
            )
    elif len(_running(None)) > 1 and (address := existing_kafka(None, temporary=False)):
        say(f"Several local clusters are running: other commands use {address}.")


@click.command()
@click.option(
    "--agents",
    type=click.IntRange(1, 64),
    default=8,
    help="Number of agents; fewer if there is not enough work.",
)
@click.option("--workers", type=click.IntRange(2, 16), default=3, help="Number of nodes.")
@click.option("--steps", type=click.IntRange(10, 2000), default=60, help="Approx. steps per agent.")
@json_option
def demo(agents: int, workers: int, steps: int, as_json: bool) -> Exit:
    """Watch agents survive SIGKILL without losing a step.

    The agents audit the Python distributions that are installed here, step by step: are all files
    unmodified, are the dependencies installed, what is the licence? Each step is one change of an
    agent's state. They run on nodes, with a compactor, a detector and the recovery strategies. The
    demo kills a node and the compactor with SIGKILL, and prints what the detector reported and the
    strategies did. At the end it replays the events, and compares each agent's recovered state
    with the nodes' own record, and with an uninterrupted run. Exits with 1 if anything is lost,
    repeated or different.
    """
    from headwater.demo.run import DemoSize, run

    os.environ.update(environment())  # for the child processes
    # Training a class archive takes ten times as long as it would save in the demo's one start.
    os.environ.setdefault("HEADWATER_KAFKA_ARCHIVE", "0")
    silence_client_logs()
    settings = DemoSize(agents=agents, workers=workers, steps=steps)
    with stop_signals(Exit.FAILED), _Narrator() as narrator:
        result = run(settings, narrator)
    if as_json:
        emit_json(result.to_json())
    else:
        _print_demo(result)
    for problem in result.problems:
        say(f"headwater: {problem}")
    return Exit.OK if result.good else Exit.FAILED


def _print_demo(result: Result) -> None:
    rows = [
        [
            each.id,
            f"{each.steps}/{each.planned}",
            each.restarted,
            each.repeated,
            each.lost,
            "" if each.recovery_ms is None else f"{each.recovery_ms:.0f} ms",
            "equal" if each.hash_equal else "DIFFERENT",
        ]
        for each in result.verdicts
    ]
    headings = ["AGENT", "STEPS", "RESTARTED", "REPEATED", "LOST", "RECOVERY", "STATE"]
    say()
    emit_table(headings, rows, "STEPS RESTARTED REPEATED LOST RECOVERY")
    found = result.to_json()
    audit = found["audit"]
    states = "equal" if found["hash_equal"] else "DIFFERENT"
    emit_text(
        f"\n{found['steps']} steps in {found['seconds']:.1f} s: {found['restarted']} restarted, "
        f"{found['repeated']} repeated, {found['lost']} lost; states {states}.\n"
        f"{counted(found['failures_detected'], 'failure')} detected, "
        f"{found['failures_resolved']} resolved.\n"
        f"The agents' own work: {audit['verified']} of {audit['files']} files verified in "
        f"{audit['distributions']} distributions, {counted(audit['problems'], 'finding')}."
    )


class _Narrator:
    """Prints the demo's progress on stderr; on a terminal with wrapped lines and a progress bar."""

    def __init__(self) -> None:
        self._bar: Progress | None = None
        self._began_s = time.monotonic()
        self._headings = 0

    def __enter__(self) -> _Narrator:
        if sys.stderr.isatty():
            from rich.console import Console
            from rich.progress import BarColumn, MofNCompleteColumn, Progress

            columns = ("   steps", BarColumn(), MofNCompleteColumn())
            self._bar = Progress(*columns, console=Console(stderr=True), transient=True)
        return self

    def __exit__(self, *error: Any) -> None:
        if self._bar is not None:
            self._bar.stop()

    def heading(self, text: str) -> None:
        """Print the next numbered heading."""
        if self._headings:
            self._print("")
        self._headings += 1
        self._print(f"{self._headings}. {text}", "bold")

    def say(self, source: str, text: str) -> None:
        """Print a message with its time and source."""
        lead = f"{time.monotonic() - self._began_s:5.1f} s  {source:<22}  "
        lines = [lead + printable(text)]
        if self._bar is not None:
            width = self._bar.console.width
            indent = " " * (len(lead) if width >= 2 * len(lead) else 9)
            lines = textwrap.wrap(lines[0], width, subsequent_indent=indent, break_on_hyphens=False)
        for line in lines:
            self._print(line, "red" if source == "SIGKILL" else None)

    def steps(self, done: int, total: int) -> None:
        """Show the progress bar, from the first step on."""
        if self._bar is not None and done:
            if not self._bar.task_ids:
                self._bar.add_task("", total=total)
                self._bar.start()
            self._bar.update(self._bar.task_ids[0], completed=done)

    def _print(self, line: str, style: str | None = None) -> None:
        if self._bar is None:
            say(line)
        else:
            self._bar.console.print(line, style=style, markup=False, highlight=False, emoji=False)

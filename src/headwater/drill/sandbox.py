"""The sandbox of a drill: its own nodes, which run shadows of real agents."""

from __future__ import annotations

import logging
import os
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import msgspec

from headwater.client import Client
from headwater.client.internals import lifecycle_of
from headwater.concurrency.clock import wall_ms
from headwater.concurrency.threads import ElasticThreads
from headwater.diagnostics.text import Content
from headwater.drill.observer import FleetObserver
from headwater.drill.shadow_agent import (
    DIRECTORY,
    DISK,
    FIELD,
    KIND,
    SHADOW_PREFIX,
    ShadowAgent,
    is_shadow,
    shadow_content,
    shadow_id,
)
from headwater.drill.step_log import DONE, StepRecord, read_step_log
from headwater.drill.tcp_proxy import TcpProxy
from headwater.errors import AgentNotFound, DrillNotHeld, HeadwaterError, TerminalError
from headwater.fleet.clients import FleetProducer
from headwater.fleet.commands import AgentReplies, CommandClient
from headwater.fleet.components import agent_named
from headwater.fleet.records import (
    CommandKind,
    CommandReply,
    Escalation,
    EscalationStatus,
    FailureEvent,
)
from headwater.fleet.tables import read_tables
from headwater.lifecycle.queries.finder import Selection
from headwater.local.ports import choose_nodes
from headwater.local_machine.process import Child, Identity
from headwater.process.supervise import ChildProcesses, headwater_command
from headwater.recovery import Recovered
from headwater.state.values.codec import pack
from headwater.state.values.conversion import Stored

log = logging.getLogger("headwater.drill")

_STALLED_S = 30.0
"""A wait fails after this time and a lease without any progress."""
_START_CPU_S = 60
"""A process that has used so much CPU time is no longer starting."""
_DELETING_THREADS = 32
_END_S = 15.0
_VERIFY_S = 2.0
_REPLY_POLL_S = 0.02
_WARM_STEPS = 3
_DISK_BYTES = 64 << 20
_FULL_SHARE = 0.95
# Another drill may have copied its shadows just now, and start them soon.
_COPYING_MS = 600_000


class DrillSandbox:
    """The nodes and agents of a drill; everything is removed when it is closed.

    ``environment`` lets a child process connect like ``client``. ``stop`` ends its waits, but never
    the removal.
    """

    def __init__(
        self, client: Client, drill_id: str, environment: Mapping[str, str], stop: threading.Event
    ) -> None:
        self.client = client
        self.drill_id = drill_id
        self.config = client.config
        self.directory = Path(tempfile.mkdtemp(prefix="headwater-drill-"))
        self.observer = FleetObserver(self.config, stop)
        # Of two sides of equal size, the one with the smallest node id counts as the majority.
        self.other, self.victim = f"drill-{drill_id}-a", f"drill-{drill_id}-b"
        self.agents: list[str] = []
        self.proxies: dict[str, TcpProxy] = {}
        self.milestones: list[tuple[float, str]] = []
        self._environment = {**environment, DIRECTORY: str(self.directory)}
        self._control = CommandClient(self.config, f"drill:{drill_id}")
        self._processes = ChildProcesses(self.directory, scratch=self.directory)
        self._over = False

    def __enter__(self) -> Self:
        self._processes.__enter__()
        return self

    # Processes.

    def start_nodes(self, *, small_disk: bool = False) -> None:
        """Start both nodes, the target on a small disk if requested, and wait for their
        heartbeats.
        """
        self._start_node(self.other, small_disk=False)
        self._start_node(self.victim, small_disk=small_disk)
        for node_id in (self.other, self.victim):
            runs = partial(self.observer.runs, node_id, ShadowAgent.kind)
            self.wait_for(runs, f"node {node_id}", partial(self.start_progress, node_id))

    def _start_node(self, node_id: str, *, small_disk: bool) -> None:
        (free,) = choose_nodes(1)
        proxy = self.proxies[node_id] = TcpProxy(("127.0.0.1", free.port))
        data = self.directory / f"{node_id}.data"
        data.mkdir()
        words = [
            "node",
            "run",
            KIND,
            "--no-supervise",
            "--node-id",
            node_id,
            "--data-dir",
            str(data),
        ]
        words += ["--listen", f"127.0.0.1:{free.port}", "--advertise", proxy.address]
        words += ["--sleep-after", "500ms"]
        disk = _on_small_disk(data) if small_disk else []
        self.spawn(node_id, words, before=disk, **{DISK: str(data)})

    def spawn(
        self, name: str, words: Sequence[str], *, before: Sequence[str] = (), **environment: str
    ) -> Child:
        """Start a Headwater command that ends with the drill at the latest."""
        command = [*before, *headwater_command(*words)]
        whole = {**self._environment, "HEADWATER_NODE_ID": name, **environment}
        return self._processes.spawn(name, command, whole)

    def identity(self, name: str) -> Identity:
        """One of the processes."""
        return self._processes[name].identity

    def start_progress(self, name: str) -> int:
        """The whole seconds of CPU time that one of the processes has used for its start."""
        return min(int(self.identity(name).cpu_s() or 0), _START_CPU_S)

    def ended(self, name: str) -> bool:
        """Whether one of the processes has ended."""
        return not self._processes[name].running

    def log_lines(self, name: str) -> list[str]:
        """The log of one of the processes."""
        path = self.directory / f"{name}.log"
        return path.read_text(encoding="utf-8", errors="replace").splitlines()

    # Agents.

    def copy(self, agents: Iterable[str]) -> None:
        """Make a shadow of each agent, with the content of its present state."""
        for agent_id in agents:
            self.observer.check_stop()
            name = shadow_id(self.drill_id, agent_id)
            self.agents.append(name)  # first: a change that raises may be stored
            content = self._content_of(agent_id)
            # Without a claim: if the drill is killed here, no dead owner raises an alert.
            with self.client.agent(name, claim=None) as shadow, shadow.change() as state:
                for field, value in content.items():
                    setattr(state, field, Stored(value))

    def _content_of(self, agent_id: str) -> dict[str, Any]:
        """Empty if the agent is gone, cannot be read, or leaves no room for a shadow's steps."""
        try:
            content = shadow_content(self.client.recover(agent_id, upgrade=False).agent.document)
        except AgentNotFound:
            return {}
        except TerminalError as error:
            log.warning("the shadow of agent %s starts empty: %s", agent_id, Content(error))
            return {}
        if len(pack(content)) > _FULL_SHARE * self.config.max_state_bytes:
            log.warning("the shadow of agent %s starts empty: its state is nearly full", agent_id)
            return {}
        return content

    def start_agents(self) -> None:
        """Start the shadows on the target, and wait until each has completed some steps."""
        wanted = [(agent, ShadowAgent.kind) for agent in self.agents]
        command = self._control.command(
            self.victim, CommandKind.START, wanted, reason=f"drill {self.drill_id}"
        )
        self._control.send(command)
        replies: list[CommandReply] = []

        def are_warm() -> bool:
            self._control.wait([command], _REPLY_POLL_S, replies.append)
            failed = list(AgentReplies([command], {command.command_id: replies}).errors.values())
            if failed and any(each.final for each in replies):
                raise DrillNotHeld(f"the shadows do not run: {failed[0]}")
            return not self._missing_steps()

        self.wait_for(are_warm, "steps of every shadow", self._missing_steps)

    def _missing_steps(self) -> int:
        done = Counter(note.agent_id for note in self.notes() if note.what == DONE)
        return sum(max(0, _WARM_STEPS - done[agent]) for agent in self.agents)

    def notes(self) -> list[StepRecord]:
        """The step log of all shadows."""
        return read_step_log(self.directory)

    def states(self) -> dict[str, list[int]]:
        """The numbers in the shadows' recovered states."""
        found: dict[str, list[int]] = {}
        for each in self.client.recover_many(self.agents):
            if isinstance(each, Recovered):
                found[each.agent_id] = list(each.state.data.get(FIELD, ()))
        return found

    def reached(self, milestone: str) -> None:
        """Record what has happened now, for the report."""
        self.milestones.append((time.monotonic(), milestone))

    def has_replica(self, agent_id: str) -> bool:
        """Whether a node has a warm replica of an agent."""
        agents = [(agent_id, ShadowAgent.kind)]
        commands = [
            self._control.command(node_id, CommandKind.VERIFY, agents, expires_in_s=_VERIFY_S)
            for node_id in self.observer.nodes()
        ]
        outcomes = self._control.ask(commands, _VERIFY_S).outcomes
        return any(each.detail.get("replica") for each in outcomes)

    def report(self, failure: FailureEvent) -> None:
        """Report a failure as a detector does."""
        with closing(FleetProducer(self.config)) as sender:
            sender.put("recovery", failure.failure_id, failure, by=failure.component)

    def acknowledge(self, failure_id: str) -> bool:
        """Close the escalation of a failure as a person does; returns whether there is one."""
        found = read_tables(self.config, {"escalations": "beginning"}).escalations.get(failure_id)
        if found is not None:
            self._resolve(found)
        return found is not None

    def _resolve(self, escalation: Escalation) -> None:
        closed = msgspec.structs.replace(
            escalation,
            status=EscalationStatus.RESOLVED,
            by=f"user:drill-{self.drill_id}",
            updated_at=wall_ms(),
        )
        with closing(FleetProducer(self.config)) as sender:
            sender.put("escalations", escalation.failure_id, closed)

    def wait_for(
        self, true: Callable[[], bool], what: str, progress: Callable[[], object] = lambda: None
    ) -> None:
        """Wait for a condition that the drill needs, for as long as the value of ``progress``
        changes. Raises :class:`DrillNotHeld`.
        """

        def there() -> bool:
            for child in self._processes:
                if not child.running:
                    last = child.tail(1) or "it said nothing"
                    raise DrillNotHeld(f"{child.name} of the drill has ended: {last}")
            return true()

        stalled_s = _STALLED_S + self.config.timing.lease.total_seconds()
        if not self.observer.wait_for(there, stalled_s, progress):
            raise DrillNotHeld(
                f"no {what} after {stalled_s:g} s without progress; the drill cannot continue"
            )

    # The end.

    def end_nodes(self) -> None:
        """Stop the shadows and all processes; further calls do nothing."""
        if self._over:
            return
        self._over = True
        if self.agents:
            self._stop_agents()
        self._processes.stop(_END_S)
        for child in self._processes:
            child.kill()

    def _stop_agents(self) -> None:
        self.observer.look()
        commands = []
        for node_id in (self.other, self.victim):
            node = self.observer.node(node_id)
            if node is not None and node.agents and not self.ended(node_id):
                stop = [(agent, ShadowAgent.kind) for agent in node.agents]
                commands.append(
                    self._control.command(node_id, CommandKind.STOP, stop, reason="drill ends")
                )
        self._control.ask(commands, _END_S)

    def _resolve_alerts(self) -> None:
        """The alert for a corrupt shadow would otherwise wait for a person."""
        try:
            found = read_tables(self.config, {"escalations": "beginning"}).escalations.values()
            for each in found:
                is_open = each.status is not EscalationStatus.RESOLVED
                if is_open and agent_named(each.component) in self.agents:
                    self._resolve(each)
        except HeadwaterError as error:
            log.warning("alerts about the drill's shadows may stay open: %s", error)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self.end_nodes()
        except HeadwaterError as problem:
            log.warning("stopping the drill's agents failed, killing its nodes: %s", problem)
        finally:
            for proxy in self.proxies.values():
                proxy.close()
            self._processes.close()
            delete_shadows(self.client, self.agents)
            self._resolve_alerts()
            self._control.close()
            self.observer.close()
            shutil.rmtree(self.directory, ignore_errors=True)


def delete_shadows(client: Client, agents: Iterable[str]) -> None:
    """Delete shadows and their routes, side by side: each may wait for a killed node's lease."""
    threads = ElasticThreads(_DELETING_THREADS, "drill-delete")
    with closing(FleetProducer(client.config)) as sender:
        list(threads.map(partial(_delete_shadow, client, sender), agents))
    threads.retire()


def _delete_shadow(client: Client, sender: FleetProducer, agent_id: str) -> None:
    try:
        with suppress(AgentNotFound):  # deleted before
            client.delete(agent_id)
        # Last: by its route the next drill finds a shadow that is still there.
        sender.settle(sender.send("routes", agent_id, None))
    except HeadwaterError as error:
        log.warning(
            "shadow %s could not be deleted, the next drill deletes it: %s", agent_id, error
        )


def abandoned_shadows(client: Client, observer: FleetObserver) -> list[str]:
    """Shadows of drills that were killed: their nodes send no heartbeats, or they never got one."""
    reader = lifecycle_of(client).statuses
    shadows = list(reader.in_order(reader.finder.sorted(Selection(prefix=SHADOW_PREFIX))))
    known = [*(each.route for each in shadows if each.route), *observer.routes.all()]
    routes = {route.agent_id: route for route in known if is_shadow(route.agent_id)}
    heads = (each.entry.head for each in shadows if is_shadow(each.entry.head.agent_id))
    old_ms = wall_ms() - _COPYING_MS
    # The id of any agent may have the prefix.
    own = (each for each in routes.values() if each.kind == ShadowAgent.kind)
    return [
        *(route.agent_id for route in own if observer.node(_lasting_node(route.agent_id)) is None),
        *(h.agent_id for h in heads if h.agent_id not in routes and h.updated_at < old_ms),
    ]


def _lasting_node(shadow: str) -> str:
    """The node that a shadow's drill never breaks. A shadow that is being woken has no node."""
    return f"drill-{shadow.removeprefix(SHADOW_PREFIX).partition('.')[0]}-a"


def _on_small_disk(data: Path) -> list[str]:
    """The command prefix that mounts a small disk in that directory."""
    unshare = shutil.which("unshare")
    if sys.platform != "linux" or unshare is None:
        raise DrillNotHeld("a small disk can be made on Linux only, with unshare")
    options = "-m" if os.geteuid() == 0 else "-Urm"
    mount = f'mount -t tmpfs -o size={_DISK_BYTES} headwater-drill "$0" && exec "$@"'
    return [unshare, options, "sh", "-c", mount, str(data)]

"""The failures that drills cause, and when their agents count as recovered."""

from __future__ import annotations

import re
import secrets
import signal
import threading
from collections.abc import Mapping
from functools import partial

from headwater.backup.pin import read_pins
from headwater.concurrency.clock import wall_ms
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.drill.model import (
    CORRUPTION,
    DISK_FULL,
    HANDLER_CRASH,
    LAYERS,
    NODE_FAILURE,
    PARTITION,
    SLOW_NODE,
    handler_name,
)
from headwater.drill.sandbox import DrillSandbox
from headwater.drill.shadow_agent import FILL, SPOIL, free_disk, request_fault
from headwater.drill.step_log import resumed_s
from headwater.errors import DrillNotHeld
from headwater.fleet.clients import partitions_of
from headwater.fleet.components import agent_component
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.fleet.records import (
    FailureEvent,
    FailureType,
    NodeMode,
    RecoveryStatus,
    Severity,
)
from headwater.local_machine.process import Identity
from headwater.log.chain import partition_of
from headwater.recovery.fallbacks import BACKUP, LOG, REPLICA

_STOPPED_S, _RUNNING_S = 0.6, 0.02
_LEAST_CPU_S, _MOST_TURNS = 0.015, 10
_GOOD = (RecoveryStatus.SUCCEEDED, RecoveryStatus.SKIPPED)
_ASSIGNED = re.compile(r"(assigned|revoked|lost): recovery\[([\d, ]*)\]")


class IntermittentStop:
    """Suspends a process repeatedly: long enough to make its steps rare, but not as long as its
    lease.
    """

    def __init__(self, process: Identity, lease_s: float) -> None:
        self._process = process
        self._stopped_s = min(lease_s / 2, _STOPPED_S)
        self._loops = LoopThreads(prefix="drill-")
        self._loops.start("intermittent-stop", self._run, Restart(longest_s=_STOPPED_S))

    def _run(self, stop: threading.Event) -> None:
        while not stop.is_set() and self._process.signal(signal.SIGSTOP):
            stop.wait(self._stopped_s)
            self._let_run(stop)

    def _let_run(self, stop: threading.Event) -> None:
        """Resume the process until it has had some CPU time. If its wait for a core on a busy
        machine counted, it would lose its lease and its links, which is a different failure.
        """
        before_s = self._process.cpu_s()
        self._process.signal(signal.SIGCONT)
        for _ in range(_MOST_TURNS):
            stop.wait(_RUNNING_S)
            now_s = self._process.cpu_s()
            if before_s is None or now_s is None or now_s - before_s >= _LEAST_CPU_S:
                return

    def end(self) -> None:
        """Let the process run."""
        self._loops.stop(None)
        self._process.signal(signal.SIGCONT)


class DrillFault:
    """A failure of the drill's target node: SIGKILL, unless a subclass overrides it."""

    def __init__(self) -> None:
        self.layers_ms: dict[str, float] = {}

    def prepare(self, sandbox: DrillSandbox) -> None:
        """Start the nodes, before the agents."""
        sandbox.start_nodes()

    def inject(self, sandbox: DrillSandbox) -> str:
        """Cause the failure; returns the component that a detector must report."""
        sandbox.identity(sandbox.victim).signal(signal.SIGKILL)
        return f"node:{sandbox.victim}"

    def detected(self, sandbox: DrillSandbox, failure_id: str) -> None:
        """Called after the failure was detected."""

    def recovered(self, sandbox: DrillSandbox, since_s: float, failure_id: str) -> float | None:
        """When all agents had resumed, or None. The failure was caused at ``since_s``."""
        return resumed_s(sandbox.notes(), sandbox.agents, since_s, not_on=sandbox.victim)

    def check(self, sandbox: DrillSandbox, failure_id: str) -> list[str]:
        """Further problems at the end, in sentences."""
        return []

    def end(self, sandbox: DrillSandbox) -> None:
        """Undo the failure, also after an error."""


class IsolateNode(DrillFault):
    """The other nodes cannot connect to the target, but the brokers can. It must become read-only,
    and its agents must continue on the other node. Then the link works again, and the target must
    become writable.
    """

    def __init__(self) -> None:
        super().__init__()
        self._froze = False
        self._moved_s: float | None = None

    def inject(self, sandbox: DrillSandbox) -> str:
        """Block its proxy. Only a link that has worked counts as broken."""
        sandbox.wait_for(lambda: _linked(sandbox), "link between the drill's nodes")
        sandbox.proxies[sandbox.victim].block()
        return f"partition:{sandbox.victim}"

    def detected(self, sandbox: DrillSandbox, failure_id: str) -> None:
        """Wait until the target is read-only."""
        self._froze = sandbox.observer.wait_for(
            lambda: _mode(sandbox) is NodeMode.READ_ONLY, sandbox.config.timing.lease_ms / 200
        )
        if self._froze:
            sandbox.reached("the node is read-only, and its automatic checkpoints pause")

    def recovered(self, sandbox: DrillSandbox, since_s: float, failure_id: str) -> float | None:
        """When the agents had resumed on the other node; known once the target is writable."""
        if self._moved_s is None:
            self._moved_s = super().recovered(sandbox, since_s, failure_id)
            if self._moved_s is not None:
                sandbox.reached("its agents continue on the other node; the link works again")
                self.end(sandbox)
            return None
        result, ended_s = sandbox.observer.result(failure_id), sandbox.observer.ended_s(failure_id)
        if result is None or ended_s is None or _mode(sandbox) is not NodeMode.RUNNING:
            return None
        sandbox.reached(f"the node is writable: {result.message}")
        return self._moved_s

    def check(self, sandbox: DrillSandbox, failure_id: str) -> list[str]:
        """The target must have become read-only, and its agents must have moved."""
        problems = [] if self._froze else ["the isolated node did not become read-only"]
        if self._moved_s is None:
            problems.append(
                "the agents did not continue on the other node: does `headwater heal` wait longer "
                "(--partition-patience)? Then pass --recover-within"
            )
        return problems

    def end(self, sandbox: DrillSandbox) -> None:
        """Restore the link."""
        if sandbox.victim in sandbox.proxies:
            sandbox.proxies[sandbox.victim].unblock()


class CorruptState(DrillFault):
    """An agent changes to a status that its transitions do not allow."""

    def inject(self, sandbox: DrillSandbox) -> str:
        """Request the change."""
        request_fault(sandbox.directory, sandbox.agents[0], SPOIL)
        return f"agent:{sandbox.agents[0]}"

    def recovered(self, sandbox: DrillSandbox, since_s: float, failure_id: str) -> float | None:
        """Once the recovery has ended and the agents have resumed."""
        return _at_work_after(sandbox, failure_id)

    def check(self, sandbox: DrillSandbox, failure_id: str) -> list[str]:
        """A person must have been notified."""
        return [] if sandbox.acknowledge(failure_id) else ["the failure was not escalated"]


class LoseLayers(DrillFault):
    """An agent has to be recovered from each layer in turn, as if those before it were lost.

    Nothing is damaged, so the drill reports the failures itself.
    """

    def prepare(self, sandbox: DrillSandbox) -> None:
        """Check that there is a backup."""
        if not read_pins(sandbox.config, [0]):
            raise DrillNotHeld("the cluster has no backup; start one: headwater backup run")
        super().prepare(sandbox)

    def inject(self, sandbox: DrillSandbox) -> str:
        """Report a failure after which the log must suffice."""
        self._agent = sandbox.agents[0]
        self._failures: dict[str, FailureEvent] = {}
        self._report(sandbox, LOG)
        return agent_component(self._agent)

    def detected(self, sandbox: DrillSandbox, failure_id: str) -> None:
        """Await its recovery, then those from the other layers."""
        recovery = sandbox.client._recovery
        partition = recovery.partition_of(self._agent)
        self._await_end(sandbox, LOG)
        sandbox.wait_for(lambda: sandbox.has_replica(self._agent), "warm replica of the agent")
        self._report(sandbox, REPLICA)
        self._await_end(sandbox, REPLICA)
        end = recovery.events_range(partition)[1]

        def copied() -> int:
            return max((pin.events for pin in read_pins(sandbox.config, [partition])), default=0)

        sandbox.wait_for(lambda: copied() >= end, "copy of the agent in the backup", copied)
        self._report(sandbox, BACKUP)

    def _report(self, sandbox: DrillSandbox, layer: str) -> None:
        now = wall_ms()
        failure = self._failures[layer] = FailureEvent(
            failure_id=secrets.token_hex(16),
            type=FailureType.STATE_CORRUPTION,
            severity=Severity.CRITICAL,
            component=agent_component(self._agent),
            description=f"drill: agent {self._agent} has to be recovered from the {layer}",
            context={"check": "drill", "kind": SHADOW_KIND, "lost": list(self._failures)},
            first_symptom_at=now,
            detected_at=now,
            detected_by=f"drill:{sandbox.drill_id}",
        )
        sandbox.report(failure)

    def _await_end(self, sandbox: DrillSandbox, layer: str) -> None:
        failure_id = self._failures[layer].failure_id
        ended = partial(sandbox.observer.ended_s, failure_id)
        steps = partial(sandbox.observer.steps, failure_id)
        sandbox.wait_for(lambda: ended() is not None, f"recovery from the {layer}", steps)

    def recovered(self, sandbox: DrillSandbox, since_s: float, failure_id: str) -> float | None:
        """Once the last recovery has ended and the agents have resumed."""
        return _at_work_after(sandbox, self._failures[BACKUP].failure_id)

    def check(self, sandbox: DrillSandbox, failure_id: str) -> list[str]:
        """Each state must come from the layer that was wanted."""
        problems = []
        for layer, failure in self._failures.items():
            result = sandbox.observer.result(failure.failure_id)
            steps = [] if result is None else result.steps
            used = next((s for s in steps if s.name.endswith(".restore")), None)
            if used is None or used.detail.get("layer") != layer:
                found = "nothing" if used is None else used.detail.get("layer", "nothing")
                problems.append(f"the agent was to be recovered from the {layer}, not from {found}")
            else:
                self.layers_ms[layer] = float(used.ended_at - used.began_at)
        return problems


class SlowDownNode(DrillFault):
    """The target is suspended most of the time, until the strategy has acted."""

    def __init__(self) -> None:
        super().__init__()
        self._stutter: IntermittentStop | None = None

    def inject(self, sandbox: DrillSandbox) -> str:
        """Start to suspend it."""
        lease_s = sandbox.config.timing.lease.total_seconds()
        self._stutter = IntermittentStop(sandbox.identity(sandbox.victim), lease_s)
        return f"node:{sandbox.victim}"

    def detected(self, sandbox: DrillSandbox, failure_id: str) -> None:
        """Stop once the strategy has acted: it cannot resume a suspended process."""
        sandbox.observer.await_first_step(failure_id)
        self.end(sandbox)

    def recovered(self, sandbox: DrillSandbox, since_s: float, failure_id: str) -> float | None:
        """Once the recovery has ended and the agents have resumed."""
        return _at_work_after(sandbox, failure_id)

    def end(self, sandbox: DrillSandbox) -> None:
        """Let the process run."""
        if self._stutter is not None:
            self._stutter.end()


class FillDisk(DrillFault):
    """The target's disk, a small one, is full."""

    def prepare(self, sandbox: DrillSandbox) -> None:
        """Start the target on a small disk."""
        sandbox.start_nodes(small_disk=True)

    def inject(self, sandbox: DrillSandbox) -> str:
        """Request that a step fills the disk."""
        request_fault(sandbox.directory, sandbox.agents[0], FILL)
        return f"node:{sandbox.victim}"

    def detected(self, sandbox: DrillSandbox, failure_id: str) -> None:
        """Free the disk once the strategy has acted: moving agents frees no space."""
        sandbox.observer.await_first_step(failure_id)
        free_disk(sandbox.directory)

    def end(self, sandbox: DrillSandbox) -> None:
        """Free the disk."""
        free_disk(sandbox.directory)

    def recovered(self, sandbox: DrillSandbox, since_s: float, failure_id: str) -> float | None:
        """Once the recovery has ended and the agents have resumed."""
        return _at_work_after(sandbox, failure_id)


class CrashHandler(DrillFault):
    """The target is killed, and so is the instance of the strategies that handles its failure,
    between recording a step and executing it.
    """

    def prepare(self, sandbox: DrillSandbox) -> None:
        """Start an instance that will crash, and a target whose failures it handles."""
        self._name = handler_name(sandbox.drill_id)
        crash = {"HEADWATER_CRASH_AT": "strategy.step_begun"}
        sandbox.spawn(self._name, ["-v", "heal"], **crash)
        sandbox.wait_for(
            lambda: bool(self._owned(sandbox)),
            "partition for the drill's handler",
            partial(sandbox.start_progress, self._name),
        )
        owned, count = self._owned(sandbox), partitions_of("recovery")
        names = (f"drill-{sandbox.drill_id}-b{n}" for n in range(1000))
        sandbox.victim = next(
            n for n in names if partition_of(f"node:{n}".encode(), count) in owned
        )
        sandbox.start_nodes()

    def _owned(self, sandbox: DrillSandbox) -> set[int]:
        owned: set[int] = set()
        for line in sandbox.log_lines(self._name):
            if found := _ASSIGNED.search(line):
                numbers = {int(each) for each in found[2].split(",") if each.strip()}
                owned = owned | numbers if found[1] == "assigned" else owned - numbers
        return owned

    def recovered(self, sandbox: DrillSandbox, since_s: float, failure_id: str) -> float | None:
        """Once another instance has ended the recovery."""
        if sandbox.observer.ended_s(failure_id) is None:
            return None
        return super().recovered(sandbox, since_s, failure_id)

    def check(self, sandbox: DrillSandbox, failure_id: str) -> list[str]:
        """The drill's instance must have started the recovery, and another one ended it."""
        handlers = sandbox.observer.handlers(failure_id)
        if not sandbox.ended(self._name):
            return ["the drill's handler did not come to die: another one was quicker"]
        if handlers[:1] != [self._name] or len(handlers) < 2:
            return [f"the failure was handled by {', '.join(handlers) or 'no instance'} alone"]
        return []


def _linked(sandbox: DrillSandbox) -> bool:
    node = sandbox.observer.node(sandbox.other)
    peer = None if node is None else node.peers.get(sandbox.victim)
    return peer is not None and peer.answered_at > 0


def _mode(sandbox: DrillSandbox) -> NodeMode | None:
    node = sandbox.observer.node(sandbox.victim)
    return None if node is None else node.mode


def _at_work_after(sandbox: DrillSandbox, failure_id: str) -> float | None:
    result, ended_s = sandbox.observer.result(failure_id), sandbox.observer.ended_s(failure_id)
    if result is None or ended_s is None or result.status not in _GOOD:
        return None
    return resumed_s(sandbox.notes(), sandbox.agents, ended_s)


FAULTS: Mapping[str, type[DrillFault]] = {
    NODE_FAILURE: DrillFault,
    PARTITION: IsolateNode,
    CORRUPTION: CorruptState,
    LAYERS: LoseLayers,
    SLOW_NODE: SlowDownNode,
    DISK_FULL: FillDisk,
    HANDLER_CRASH: CrashHandler,
}
"""The fault of each drill on shadow agents."""

WARM_UP_S: Mapping[str, float] = {SLOW_NODE: 45.0}
"""How long the agents run first, for detectors that need a baseline."""

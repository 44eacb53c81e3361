"""STATE_CORRUPTION: a stored snapshot is damaged, or an agent's status changed in a way that its
kind does not declare. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from headwater.errors import InvalidState, UndecodableRecord
from headwater.fleet.components import agent_component
from headwater.fleet.records import FailureType, Heartbeat, ProcessRole
from headwater.log.snapshots.chunks import Fetch, decode_snapshot
from headwater.log.snapshots.full_and_incremental import FULL, INCREMENTAL
from headwater.log.snapshots.integrity import check_payload, split_patches
from headwater.state.model import check_structure, state_hash
from headwater.state.patch import decode_patch
from headwater.state.values.codec import decode

from .detector import Finding

Transitions = Mapping[str, Sequence[str]]
"""For each status, the statuses that may follow it."""

_MOST_PROCESSES = 10_000
"""The history keeps this many nodes and this many clients, and forgets the oldest."""


def validate_snapshot(value: bytes, fetch: Fetch) -> str:
    """What is wrong with a snapshot record: its encoding, checksum, structure, or the hash of its
    state. Empty if it is valid.

    ``fetch`` reads the chunks of a snapshot that is stored in several records.
    """
    try:
        snapshot = decode_snapshot(value, fetch)
        check_payload(snapshot)
        if snapshot.kind == FULL:
            document = decode(snapshot.payload)
            check_structure(document, snapshot.agent_id)
            if state_hash(snapshot.agent_id, document) != snapshot.state_hash:
                return f"snapshot {snapshot.snapshot_id!r}: its state has another hash"
        elif snapshot.kind == INCREMENTAL:
            for patch in split_patches(snapshot.payload):
                decode_patch(patch)
    except (InvalidState, UndecodableRecord) as error:
        return str(error)
    return ""


def agent_of(key: bytes) -> str:
    """The agent of a snapshot record, from its key."""
    agent_id, _, _ = key.partition(b"\0")
    return agent_id.decode(errors="replace")


def is_declared(transitions: Transitions, before: str, after: str) -> bool:
    """Whether a kind declares this transition.

    Without declarations, every transition is allowed. A status that is only declared as a successor
    is final; one that is not declared at all, such as that of a new agent, may change to any.
    """
    if not transitions or before == after:
        return True
    if before in transitions:
        return after in transitions[before]
    is_final = any(before in successors for successors in transitions.values())
    return not is_final


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusChange:
    """A change of an agent's status, and the version that made it."""

    version: int
    before: str
    after: str
    writer: bytes | None = None
    """The incarnation of the owner, if there was one."""
    made_at: int = 0
    """In milliseconds since 1970."""


@dataclass(frozen=True, slots=True)
class _Declaration:
    """The transitions that one process of a node has declared, by kind."""

    kinds: dict[str, Transitions]
    since_ms: int
    """The time of the first heartbeat with the declaration."""
    until_ms: int
    """The end of the lease of the last heartbeat."""


class TransitionHistory:
    """Which process declared which transitions, from heartbeats. Other threads may read it."""

    def __init__(self) -> None:
        self.kinds: set[str] = set()
        """The kinds for which any process has declared transitions."""
        self._nodes: dict[bytes, _Declaration] = {}
        """By incarnation, the oldest first."""
        self._clients: dict[bytes, None] = {}
        """The incarnations of clients, as an ordered set."""

    def take(self, beat: Heartbeat) -> None:
        """Apply a heartbeat; those of one process arrive in order. A process's first declaration
        stays; later heartbeats only extend the time for which it applies.
        """
        if beat.kind != "BEAT":
            return
        if beat.role is ProcessRole.CLIENT:
            self._clients[beat.incarnation] = None
        known = self._nodes.get(beat.incarnation)
        until_ms = beat.sent_at + beat.lease_ms
        if known is not None:
            self._nodes[beat.incarnation] = _Declaration(known.kinds, known.since_ms, until_ms)
        elif beat.kinds:
            kinds: dict[str, Transitions] = {
                report.kind: report.transitions for report in beat.kinds
            }
            self._nodes[beat.incarnation] = _Declaration(kinds, beat.sent_at, until_ms)
            self.kinds.update(kind for kind, transitions in kinds.items() if transitions)
        for table in (self._nodes, self._clients):
            if len(table) > _MOST_PROCESSES:
                oldest = next(iter(table))
                del table[oldest]

    def forbids(self, kind: str, change: StatusChange) -> bool:
        """Whether transitions are known for the time of a change, and none of them allows it."""
        declared = [node.kinds[kind] for node in self._in_force(change) if kind in node.kinds]
        if not declared:
            return False
        return not any(
            is_declared(transitions, change.before, change.after) for transitions in declared
        )

    def _in_force(self, change: StatusChange) -> list[_Declaration]:
        """The declarations that apply to a change. A node's change follows that node's declaration.
        A change by a client, or without an owner, follows those of all nodes that ran at the time.
        """
        if change.writer is not None:
            writer = self._nodes.get(change.writer)
            if writer is not None:
                return [writer]
            if change.writer not in self._clients:
                return []  # an unknown process, which may have declared other transitions
        nodes = tuple(self._nodes.values())
        return [node for node in nodes if node.since_ms <= change.made_at <= node.until_ms]


def corrupt_state(
    agent_id: str, mark: tuple[str, ...], why: str, at_ms: int, kind: str = ""
) -> Finding:
    """The finding for an agent whose state cannot be verified."""
    return Finding(
        type=FailureType.STATE_CORRUPTION,
        component=agent_component(agent_id),
        subject="snapshots",
        mark=mark,
        description=f"the state of agent {agent_id} is corrupt: {why}",
        first_symptom_at=at_ms,
        context={"agent_id": agent_id, "kind": kind, "check": "snapshots", "problem": why},
    )


def undeclared_transition(agent_id: str, change: StatusChange, at_ms: int, kind: str) -> Finding:
    """The finding for an undeclared change of status."""
    transition = f"from {change.before!r} to {change.after!r}"
    return Finding(
        type=FailureType.STATE_CORRUPTION,
        component=agent_component(agent_id),
        subject="transitions",
        mark=(str(change.version), str(change.made_at)),
        description=f"agent {agent_id} changed {transition} at version {change.version}, "
        f"a transition that {kind} does not declare",
        first_symptom_at=at_ms,
        context={
            "agent_id": agent_id,
            "kind": kind,
            "check": "transitions",
            "problem": f"{transition} is not declared",
            "version": change.version,
        },
    )

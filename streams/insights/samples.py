"""Samples, the input of insights: the relevant fields of a record, or a tick of the clock."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from headwater.fleet.records import (
    Heartbeat,
    ProcessRole,
    RecoveryResult,
    RecoveryStatus,
    Resources,
)
from headwater.state.ids import is_built_in


class KindCounts(msgspec.Struct, frozen=True, array_like=True):
    """Counters of one kind's steps since the process started, and its current number of agents.
    ``latency``: a histogram of steps by bucket, floor(8 log2(ms)).
    """

    steps: int = 0
    errors: int = 0
    timeouts: int = 0
    latency: dict[int, int] = {}
    changes: int = 0
    agents: int = 0
    failing: int = 0


class NodeSample(msgspec.Struct, frozen=True, array_like=True, tag="node"):
    """A complete heartbeat. ``values``: the node's resources, also as shares of their limits."""

    node_id: str
    incarnation: str
    sequence: int
    at_ms: int
    kinds: dict[str, KindCounts]
    values: dict[str, float]
    lease_ms: int = 0


class CommitSample(msgspec.Struct, frozen=True, array_like=True, tag="commit"):
    """A commit of the compactor. A later one with the same partition and start replaces it."""

    partition: int
    start: int
    at_ms: int
    counts: dict[str, int]
    took_ms: float


class OutcomeSample(msgspec.Struct, frozen=True, array_like=True, tag="outcome"):
    """A finished recovery."""

    recovery: str
    component: str
    at_ms: int
    good: bool
    took_ms: float


class Tick(msgspec.Struct, frozen=True, array_like=True, tag="tick"):
    """The wall clock of an instance. Ticks in the log determine when windows close."""

    now_ms: int


Sample = NodeSample | CommitSample | OutcomeSample | Tick

_encode = msgspec.msgpack.Encoder().encode
_decoder: msgspec.msgpack.Decoder[Sample] = msgspec.msgpack.Decoder(Sample)


def encode_sample(sample: Sample) -> bytes:
    """Encode a sample."""
    return _encode(sample)


def decode_sample(value: bytes) -> Sample:
    """Decode a sample. Raises :class:`msgspec.MsgspecError` for other bytes."""
    return _decoder.decode(value)


def sample_beat(beat: Heartbeat, at_ms: int) -> NodeSample | None:
    """The sample of a node's heartbeat written at ``at_ms``; None for an incomplete one, since the
    next complete one contains the same counters.
    """
    if beat.kind != "BEAT" or beat.role is not ProcessRole.NODE or not beat.agents_complete:
        return None
    return NodeSample(
        beat.node_id,
        beat.incarnation.hex(),
        beat.sequence,
        at_ms,
        {
            kind.kind: KindCounts(
                kind.steps,
                kind.errors,
                kind.timeouts,
                {bucket.bucket: bucket.count for bucket in kind.latency},
                kind.changes,
                kind.agents,
                kind.failing,
            )
            for kind in beat.kinds
            if not is_built_in(kind.kind)
        },
        {} if beat.resources is None else _values(beat.resources),
        beat.lease_ms,
    )


def _values(has: Resources) -> dict[str, float]:
    values: dict[str, float] = {
        "cpu": has.cpu,
        "memory_bytes": has.memory_bytes,
        "disk_free_bytes": has.disk_free_bytes,
        "open_files": has.open_files,
        "loop_lag_ms": has.loop_lag_ms,
    }
    if has.broker_rtt_ms >= 0:
        values["broker_rtt_ms"] = has.broker_rtt_ms
    return values | {f"{name}_share": share for name, share in has.shares().items()}


def sample_commit(record: Mapping[str, Any]) -> CommitSample:
    """The sample of a CompactorCommit."""
    names = ("events", "refused", "dead_letters", "status_changes", "event_bytes")
    return CommitSample(
        record["partition"],
        record["start"],
        record["committed_at"],
        {"commits": 1, **{name: record[name] for name in names}},
        record["took_ms"],
    )


def sample_outcome(result: RecoveryResult) -> OutcomeSample | None:
    """The sample of a recovery; None if it is still running or was skipped."""
    if result.status in (RecoveryStatus.RUNNING, RecoveryStatus.SKIPPED):
        return None
    return OutcomeSample(
        f"{result.failure_id}/{result.attempt}",
        result.component,
        result.finished_at,
        result.status is RecoveryStatus.SUCCEEDED,
        max(0, result.finished_at - result.started_at),
    )

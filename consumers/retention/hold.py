"""Writes a full snapshot for a checkpoint, which then needs no other record."""

from __future__ import annotations

import msgspec

from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.crash_points import crash_point
from headwater.errors import InvalidState
from headwater.kafka.produce.writer import TransactionalWriter
from headwater.log.checkpoints import (
    Checkpoint,
    CheckpointState,
    decode_checkpoint,
    encode_state,
    held_id,
    state_key,
)
from headwater.log.fold import FoldedAgent
from headwater.log.snapshots.chunks import Sealed, seal
from headwater.log.snapshots.encoding import Pointer, Snapshot
from headwater.log.snapshots.full_and_incremental import full_snapshot
from headwater.log.snapshots.integrity import fold_to_version
from headwater.recovery import Recovery
from headwater.recovery.history.time_travel import at
from headwater.wire import codec

from .live_records import LiveSnapshot
from .plan import Hold


class Holder:
    """Writes the snapshots of checkpoints, each in one transaction. After a crash, the next pass
    repeats an unfinished one.
    """

    def __init__(self, recovery: Recovery, writer: TransactionalWriter, node_id: str) -> None:
        self._recovery = recovery
        self._writer = writer
        self._node_id = node_id
        self._written: dict[tuple[str, int], CheckpointState] = {}
        self.size_bytes = 0

    def hold(self, hold: Hold) -> None:
        """Write the snapshot of one checkpoint, and the record that refers to it.

        Raises one of ``VERIFICATION_ERRORS``, :class:`Unprovable` or :class:`PointNotFound` if the
        state cannot be recovered, or differs from the checkpoint's.
        """
        marked = hold.checkpoint
        partition = self._recovery.partition_of(marked.agent_id)
        checkpoint = self._read(partition, marked.offset)
        same = self._written.get((checkpoint.agent_id, checkpoint.version))
        if same is None and hold.held is not None:
            same = self._found(partition, checkpoint, hold.held)
        if same is not None:
            self._point_to(partition, checkpoint, same)
        else:
            snapshot = self._snapshot(hold, checkpoint)
            sealed = seal(snapshot, compress_bytes=0, compression=hold.compression)
            self._write(partition, checkpoint, sealed)

    def _read(self, partition: int, offset: int) -> Checkpoint:
        message = self._recovery.points.topic("checkpoints").get(partition, offset)
        if message is None:
            raise InvalidState(f"the checkpoint at offset {offset} was deleted", "pointer")
        return decode_checkpoint(message.value() or b"")

    def _snapshot(self, hold: Hold, checkpoint: Checkpoint) -> Snapshot:
        agent, events_offset = self._agent(hold, checkpoint)
        # Between two snapshots only the version of the head is known; the checkpoint has the rest.
        agent.head = msgspec.structs.replace(
            agent.head,
            version=checkpoint.version,
            sequence=checkpoint.sequence,
            hash=checkpoint.hash,
            session_id=checkpoint.session_id,
            request_id=checkpoint.request_id,
        )
        full = full_snapshot(
            agent, events_offset=events_offset, node_id=self._node_id, created_at=wall_ms()
        )
        if checkpoint.state_hash not in (None, full.state_hash):
            raise InvalidState(
                f"agent {checkpoint.agent_id!r}: the state at version {checkpoint.version} is not "
                f"the one of checkpoint {checkpoint.checkpoint_id!r}", "state_hash",
            )  # fmt: skip
        held = held_id(checkpoint.agent_id, checkpoint.version)
        return msgspec.structs.replace(full, snapshot_id=held)

    def _agent(self, hold: Hold, checkpoint: Checkpoint) -> tuple[FoldedAgent, int]:
        recovery = self._recovery
        if not hold.path:
            found = at(recovery, checkpoint.agent_id, checkpoint.version)
            return found.agent, found.next_offset
        partition = recovery.partition_of(checkpoint.agent_id)
        reader = recovery.snapshots(partition)
        path = [
            reader.read(r.agent_id, Pointer(r.offset, r.from_version, r.to_version, 0))
            for r in hold.path
        ]
        agent, snapshot = fold_to_version(path, checkpoint.version)
        return agent, snapshot.events_offset

    def _write(self, partition: int, checkpoint: Checkpoint, sealed: Sealed) -> None:
        writer, payload = self._writer, sealed.snapshot.payload
        offsets: dict[str, int] = {}

        def put(key: str, value: bytes) -> None:
            def written(offset: int) -> None:
                offsets[key] = offset

            writer.put(
                self._recovery.config.topic("snapshots"), partition, key.encode(), value, written
            )
            self.size_bytes += len(key) + len(value)

        with writer.transaction():
            for key, value in sealed.chunks:
                put(key, value)
            writer.settle()
            crash_point("retention.chunks_written")
            key = sealed.snapshot.snapshot_id
            put(key, sealed.value([offsets[name] for name, _ in sealed.chunks]))
            writer.settle()
            crash_point("retention.state_written")
            state = CheckpointState(
                checkpoint_id=checkpoint.checkpoint_id,
                agent_id=checkpoint.agent_id,
                version=checkpoint.version,
                offset=offsets[key],
                codec=sealed.codec,
                original_size=len(payload),
                compressed_size=len(sealed.stored),
                created_at=sealed.snapshot.created_at,
            )
            self._put_state(partition, state)
            crash_point("retention.before_hold_commit")
        self._written[checkpoint.agent_id, checkpoint.version] = state
        crash_point("retention.after_hold_commit")

    def _found(
        self, partition: int, checkpoint: Checkpoint, record: LiveSnapshot
    ) -> CheckpointState:
        value = self._recovery.fetch(partition, [record.offset]).get(record.offset)
        if value is None:
            raise InvalidState(f"the snapshot at offset {record.offset} was deleted", "pointer")
        found = codec("Snapshot").decode(value)
        compressed = found["codec"] != "none"
        size = found["original_size"] if compressed else len(found["payload"])
        return CheckpointState(
            checkpoint_id=checkpoint.checkpoint_id,
            agent_id=checkpoint.agent_id,
            version=checkpoint.version,
            offset=record.offset,
            codec=found["codec"],
            original_size=size,
            compressed_size=found["compressed_size"] if compressed else size,
            created_at=wall_ms(),
        )

    def _point_to(self, partition: int, checkpoint: Checkpoint, same: CheckpointState) -> None:
        """Refer to the snapshot of another checkpoint with the same version. A second one would
        have the same key, and compaction would delete the first.
        """
        state = msgspec.structs.replace(same, checkpoint_id=checkpoint.checkpoint_id)
        with self._writer.transaction():
            self._put_state(partition, state)

    def _put_state(self, partition: int, state: CheckpointState) -> None:
        key, value = state_key(state.agent_id, state.checkpoint_id), encode_state(state)
        self._writer.put(self._recovery.config.topic("checkpoints"), partition, key, value)
        self.size_bytes += len(key) + len(value)

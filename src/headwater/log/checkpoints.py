"""The records of the checkpoints topic."""

from __future__ import annotations

from typing import Any

import msgspec

from headwater.log.checkpoint_markers import Note
from headwater.log.fold import Head
from headwater.state.values.codec import unpack
from headwater.wire import codec

_STATE = b"state"
POLICY_KEY = b"!policy\0"
"""The key of an agent's own checkpoint settings in the index is this prefix and the agent's id."""


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """A version of an agent that retention keeps, with its decoded metadata in ``details``. Fields
    as in ``schemas/Checkpoint.avsc``.
    """

    checkpoint_id: str
    agent_id: str
    type: str
    label: str
    metadata: bytes
    version: int
    sequence: int
    hash: bytes
    state_hash: bytes | None
    session_id: str
    request_id: str | None
    node_id: str
    created_at: int
    deleted: bool = False
    self_contained: bool = False

    @property
    def details(self) -> dict[str, Any]:
        """The decoded metadata."""
        details: dict[str, Any] = unpack(self.metadata)
        return details


class CheckpointState(msgspec.Struct, frozen=True, kw_only=True):
    """The location of a checkpoint's own snapshot; as in ``schemas/CheckpointState.avsc``."""

    checkpoint_id: str
    agent_id: str
    version: int
    offset: int
    codec: str
    original_size: int
    compressed_size: int
    created_at: int


def mark(head: Head, checkpoint_id: str, type_: str, **fields: Any) -> Checkpoint:
    """A checkpoint at ``head``. ``fields`` replace the defaults, most of which are the head's."""
    optional_fields: dict[str, Any] = {
        "label": "",
        "metadata": b"\x80",  # the empty map
        "state_hash": None,
        "session_id": head.session_id,
        "request_id": head.request_id,
        "node_id": head.node_id,
        "created_at": head.updated_at,
        **fields,
    }
    return Checkpoint(
        checkpoint_id=checkpoint_id,
        agent_id=head.agent_id,
        type=type_,
        version=head.version,
        sequence=head.sequence,
        hash=head.hash,
        **optional_fields,
    )


def noted(note: Note) -> dict[str, Any]:
    """The fields of a note, without id and type, as arguments for :func:`mark`."""
    fields = msgspec.structs.asdict(note)
    del fields["id"], fields["type"]
    return fields


def id_by_policy(type_: str, version: int) -> str:
    """The id of a checkpoint that the compactor makes by a policy. Every release uses this form.

    The id of a requested checkpoint ends with a random part, which its caller cannot choose.
    """
    return f"{type_}-{version}"


def checkpoint_key(agent_id: str, checkpoint_id: str) -> bytes:
    """Key of a Checkpoint record."""
    return f"{agent_id}\0{checkpoint_id}".encode()


def state_key(agent_id: str, checkpoint_id: str) -> bytes:
    """Key of the CheckpointState record of a checkpoint."""
    return b"%b\0%b" % (checkpoint_key(agent_id, checkpoint_id), _STATE)


def split_key(key: bytes) -> tuple[str, str, bool]:
    """Split a key into the agent's id, the checkpoint's id, and whether it is a `state_key`."""
    agent_id, checkpoint_id, *rest = key.split(b"\0")
    return agent_id.decode(), checkpoint_id.decode(), rest == [_STATE]


def is_state_key(key: bytes) -> bool:
    """Whether a key in the checkpoints topic belongs to a CheckpointState record."""
    return key.endswith(b"\0" + _STATE)


def is_held_key(key: bytes) -> bool:
    """Whether a key in the snapshots topic belongs to a checkpoint's own snapshot."""
    return key.endswith(b"\0c")


def held_id(agent_id: str, version: int) -> str:
    """Id of the full snapshot that belongs to the checkpoints of a version."""
    return f"{agent_id}\0{version}-{version}\0c"


def encode_checkpoint(checkpoint: Checkpoint) -> bytes:
    """The value of a Checkpoint record."""
    return codec("Checkpoint").encode(msgspec.structs.asdict(checkpoint))


def decode_checkpoint(value: bytes) -> Checkpoint:
    """Decode the value of a Checkpoint record."""
    return Checkpoint(**codec("Checkpoint").decode(value))


def encode_state(state: CheckpointState) -> bytes:
    """The value of a CheckpointState record."""
    return codec("CheckpointState").encode(msgspec.structs.asdict(state))


def decode_state(value: bytes) -> CheckpointState:
    """Decode the value of a CheckpointState record."""
    return CheckpointState(**codec("CheckpointState").decode(value))

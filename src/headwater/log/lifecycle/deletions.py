"""Deletions and erasures as the log holds them.

The patch of a DELETE record says whether it erases. The compactor keeps an agent's last deletion
and its last erasure in ``checkpoints``, in the form of deleted checkpoints: backups copy those, and
no release lists them. Retention never deletes them. The index has copies, for look-ups.
"""

from __future__ import annotations

import json
import re

import msgspec

from headwater.log.checkpoint_markers import CheckpointType, pack_metadata
from headwater.log.checkpoints import Checkpoint, decode_checkpoint, mark
from headwater.log.fold import OUTSIDE, Head, genesis
from headwater.log.records import StateChange

KEEPS, ERASES = b"\xc2", b"\xc3"
"""The patches of DELETE records: false and true in MessagePack. Earlier releases wrote none."""

WITH_OWNER = "deleted with its owner"
"""The request id of a DELETE that is undone together with that of the agent's parent or owner."""

DELETED, ERASED = "!deleted", "!erased"
"""The ids of the two records in ``checkpoints``."""

DELETION_KEYS = {DELETED: b"!deleted/", ERASED: b"!erased/"}
"""Before an agent's id: the keys of their copies in the index."""

_EXPIRY_REQUEST = re.compile(r"expiry:(\d{1,18}):(\d{1,18})")
_IDS = {KEEPS: DELETED, ERASES: ERASED}
_KEY_ENDS = tuple(f"\0{name}".encode() for name in _IDS.values())


class Deletion(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The place of a DELETE in its agent's chain. Lower versions are the deleted agent's, higher
    ones its successor's. ``at`` is in milliseconds since 1970, by the deleting process's clock.
    """

    agent_id: str
    erases: bool
    version: int
    epoch: int
    sequence: int
    hash: bytes
    at: int
    request_id: str | None = None
    """An inbox keeps the offsets of its sources there."""
    policy: bytes = b""
    """The agent's own settings for checkpoints, encoded. An erasure keeps none."""

    @classmethod
    def of(cls, marked: Checkpoint) -> Deletion:
        """The deletion that :func:`deletion_mark` has described."""
        return cls(
            agent_id=marked.agent_id,
            erases=marked.checkpoint_id == ERASED,
            version=marked.version,
            epoch=marked.details["epoch"],
            sequence=marked.sequence,
            hash=marked.hash,
            at=marked.created_at,
            request_id=marked.request_id,
            policy=marked.details.get("policy", "").encode(),
        )

    @property
    def head(self) -> Head:
        """The head that a successor's first record extends."""
        names = "version", "epoch", "sequence", "hash", "request_id"
        place = {name: getattr(self, name) for name in names}
        return msgspec.structs.replace(genesis(self.agent_id), deleted=True, **place)

    def is_undone_by(self, checkpoint_id: str) -> bool:
        """Whether this is the checkpoint that a restore has made of the deleted agent. Its id says
        so, and stays the key of a record even if the checkpoint is deleted.
        """
        return checkpoint_id.startswith(f"{CheckpointType.AUTOMATIC.value}-{self.version}-")

    def returning_policy(self, version: int, own: bytes) -> bytes:
        """The policy of an id whose deletion is undone or repeated at ``version``: the one that
        this deletion has kept, if there was no version since. The id's ``own`` settings win.
        """
        if not self.policy or version != self.version:
            return own
        settings = json.loads(self.policy) | json.loads(own or b"{}")
        return json.dumps(settings, sort_keys=True).encode()

    def covers(self, change: StateChange) -> bool:
        """Whether an event is the deleted agent's, even if it arrived late and was refused."""
        if change.kind in OUTSIDE:
            return change.created_at <= self.at
        is_older = (change.epoch, change.sequence) <= (self.epoch, self.sequence)
        return is_older and change.digest != self.hash


def deletion_mark(head: Head, change: StateChange, policy: bytes = b"") -> Checkpoint | None:
    """The record for ``checkpoints``, if ``change``, which has led to ``head``, needs one.
    ``policy`` is the agent's own, if the caller knows it.
    """
    if change.kind != "DELETE" or change.patch not in _IDS:
        return None
    kept = {"policy": policy.decode()} if policy and change.patch == KEEPS else {}
    fields = {"metadata": pack_metadata({"epoch": head.epoch, **kept}), "deleted": True}
    return mark(head, _IDS[change.patch], CheckpointType.AUTOMATIC.value, **fields)


def expiry_request(head: Head) -> str:
    """The request id of the claim by an expiry that has checked ``head``; see :func:`used_at`."""
    return f"expiry:{head.version}:{used_at(head)}"


def used_at(head: Head) -> int:
    """The time of an agent's last record, but for those of expiries. Otherwise one that is killed
    or called off would restart the keep time.
    """
    mark = _EXPIRY_REQUEST.fullmatch(head.request_id or "")
    return int(mark[2]) if mark and int(mark[1]) == head.version else head.updated_at


def is_deletion_key(key: bytes) -> bool:
    """Whether a key of ``checkpoints`` is that of a deletion."""
    return key.endswith(_KEY_ENDS)


def copy_key(key: bytes) -> bytes:
    """The key in the index for that of a deletion in ``checkpoints``."""
    agent, _, name = key.rpartition(b"\0")
    return DELETION_KEYS[name.decode()] + agent


def decode_deletion(value: bytes) -> Deletion:
    """The deletion in the value of such a record."""
    return Deletion.of(decode_checkpoint(value))

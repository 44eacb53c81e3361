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
"""The keys of their copies in the index are these prefixes and the agent's id."""

_EXPIRY_REQUEST = re.compile(r"expiry:(\d{1,18}):(\d{1,18})")
_IDS = {KEEPS: DELETED, ERASES: ERASED}
_KEY_ENDS = tuple(f"\0{name}".encode() for name in _IDS.values())


class Deletion(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The position of a DELETE in its agent's chain."""

    agent_id: str
    erases: bool
    version: int
    """Lower versions belong to the deleted agent, and higher ones to its successor."""
    epoch: int
    sequence: int
    hash: bytes
    at: int
    """In ms since 1970, by the clock of the deleting process."""
    request_id: str | None = None
    """The DELETE of an inbox stores the offsets of its sources here."""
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
        return msgspec.structs.replace(
            genesis(self.agent_id),
            deleted=True,
            version=self.version,
            epoch=self.epoch,
            sequence=self.sequence,
            hash=self.hash,
            request_id=self.request_id,
        )

    def is_undone_by(self, checkpoint_id: str) -> bool:
        """Whether a restore made this checkpoint of the deleted agent. If so, the deletion was
        undone, and the agent's older checkpoints and its policy apply again.

        Only the id is used, because the id remains as a record's key even if the checkpoint is
        deleted.
        """
        return checkpoint_id.startswith(f"{CheckpointType.AUTOMATIC.value}-{self.version}-")

    def returning_policy(self, version: int, own: bytes) -> bytes:
        """The checkpoint policy of an id whose deletion is undone or repeated at ``version``.

        The policy that this deletion has kept applies only if the id has had no version since. The
        id's ``own`` settings override it.
        """
        if not self.policy or version != self.version:
            return own
        settings = json.loads(self.policy) | json.loads(own or b"{}")
        return json.dumps(settings, sort_keys=True).encode()

    def covers(self, change: StateChange) -> bool:
        """Whether an event belongs to the deleted agent, even if it came late and was refused.

        Histories omit such events after an erasure, and a repair applies none to a successor.
        """
        if change.kind in OUTSIDE:  # such a record has no epoch or sequence
            return change.created_at <= self.at
        is_older = (change.epoch, change.sequence) <= (self.epoch, self.sequence)
        return is_older and change.digest != self.hash  # the DELETE itself is not covered


def deletion_mark(head: Head, change: StateChange, policy: bytes = b"") -> Checkpoint | None:
    """The record for ``checkpoints`` that describes a DELETE; None if ``change`` needs none.

    ``head`` is the head after ``change``. ``policy`` is the agent's own, if the caller knows it.
    """
    if change.kind != "DELETE" or change.patch not in _IDS:
        return None
    details: dict[str, int | str] = {"epoch": head.epoch}
    if policy and change.patch == KEEPS:
        details["policy"] = policy.decode()
    return mark(
        head,
        _IDS[change.patch],
        CheckpointType.AUTOMATIC.value,
        metadata=pack_metadata(details),
        deleted=True,
    )


def expiry_request(head: Head) -> str:
    """The request id of the claim by an expiry that has checked ``head``; see :func:`used_at`."""
    return f"expiry:{head.version}:{used_at(head)}"


def used_at(head: Head) -> int:
    """The time of an agent's last record, ignoring the records of expiries.

    Otherwise an expiry that is killed or called off would restart the agent's keep time.
    """
    request = _EXPIRY_REQUEST.fullmatch(head.request_id or "")
    if request is None:
        return head.updated_at
    checked_version, last_used_at = map(int, request.groups())
    return last_used_at if checked_version == head.version else head.updated_at


def is_deletion_key(key: bytes) -> bool:
    """Whether a key of ``checkpoints`` belongs to a deletion."""
    return key.endswith(_KEY_ENDS)


def copy_key(key: bytes) -> bytes:
    """The key of a deletion's copy in the index, given its key in ``checkpoints``."""
    agent, _, name = key.rpartition(b"\0")
    return DELETION_KEYS[name.decode()] + agent


def decode_deletion(value: bytes) -> Deletion:
    """Decode a deletion from its record in ``checkpoints``, or from its copy in the index."""
    return Deletion.of(decode_checkpoint(value))

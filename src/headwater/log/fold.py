"""Admission and fold: the only code that turns records into state.

*Admission* decides from an agent's head alone whether a record extends its chain:

- a claim is admitted if its epoch is the head's + 1, whatever its position in the chain. So a busy
  former owner cannot delay it, and of two rival claims the first in the log wins;
- any other record is admitted if its ``prev`` is the head's hash, and its epoch and nonce are the
  head's (no nonce while the agent has no owner);
- a record that an operator decided to skip is admitted if its bytes contain the head's hash. It may
  be an acknowledged change, which later records extend, so it moves the head like a change that did
  not apply.

*Application* changes the state. A patch that does not apply changes nothing and is counted, for
every reader alike. Only a lack of resources, ``MemoryError`` or ``RecursionError``, is raised.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

import msgspec

from headwater.errors import ChangeRejected, UndecodableRecord, Unprovable
from headwater.log.chain import NO_RECORD, genesis_hash, hash_after_claim
from headwater.log.records import SKIPPED, StateChange
from headwater.state.model import Document, new_document
from headwater.state.patch import apply_patch
from headwater.state.values.codec import decode_shallow


class Admission(Enum):
    """Whether a record is admitted, or why not."""

    ADMITTED = "admitted"
    REPEAT = "repeat"
    """A duplicate of the last admitted record."""
    STALE = "stale"
    """A record from an earlier epoch, or for an earlier position in the chain."""
    CONFLICT = "conflict"
    """Any other record that does not extend the head, such as a rival's claim."""
    BARRIER = "barrier"
    """A record that is `OUTSIDE` of the chain."""
    SKIPPED = "skipped"
    """A record that an operator has skipped, and that does not contain the head's hash."""


class Head(msgspec.Struct, frozen=True):
    """The end of an agent's chain, which is all that admission depends on."""

    agent_id: str
    epoch: int
    """The owner's fencing token. Each admitted claim raises it by one."""
    nonce: bytes | None
    """Distinguishes the owner from a rival with the same epoch. None while there is no owner."""
    # These five fields are copied from the last admitted record.
    node_id: str
    incarnation: bytes
    lease_ms: int
    session_id: str
    request_id: str | None
    sequence: int
    """The number of admitted records."""
    version: int
    """The number of admitted records of a `VERSIONED` type."""
    hash: bytes
    """The chain hash, which the next record names as its ``prev``."""
    record: bytes
    """The digest of the last admitted record. After a claim, it differs from ``hash``."""
    deleted: bool
    updated_at: int
    """The time of the last admitted record, in ms since 1970 by its writer's clock."""

    @property
    def owned(self) -> bool:
        """Whether a session owns the agent."""
        return self.nonce is not None

    @property
    def exists(self) -> bool:
        """Whether the agent exists: it has an admitted record, and was not deleted since."""
        return self.sequence > 0 and not self.deleted


def genesis(agent_id: str) -> Head:
    """The head before an agent's first record."""
    return Head(
        agent_id=agent_id,
        epoch=0,
        nonce=None,
        node_id="",
        incarnation=bytes(16),
        lease_ms=0,
        session_id="",
        request_id=None,
        sequence=0,
        version=0,
        hash=genesis_hash(agent_id),
        record=NO_RECORD,
        deleted=False,
        updated_at=0,
    )


def admit(head: Head, change: StateChange) -> Admission:
    """Whether ``change`` extends ``head``, by the rules above."""
    kind = change.kind
    if kind in OUTSIDE:
        return Admission.BARRIER
    if kind == SKIPPED:
        return Admission.ADMITTED if head.hash in change.skipped else Admission.SKIPPED
    if kind == "CLAIM":
        if change.epoch == head.epoch + 1:
            return Admission.ADMITTED
    elif change.prev == head.hash and change.epoch == head.epoch and change.nonce == head.nonce:
        return Admission.ADMITTED
    if change.digest == head.record:
        return Admission.REPEAT
    return Admission.STALE if _is_older(head, change) else Admission.CONFLICT


def _is_older(head: Head, change: StateChange) -> bool:
    """Whether a refused record was written for an earlier epoch or position than the head's."""
    if change.kind == "CLAIM":
        return change.epoch < head.epoch or change.nonce == head.nonce
    return change.epoch < head.epoch or change.sequence < head.sequence


def advance(head: Head, change: StateChange) -> Head:
    """The head after ``change``, which must be admitted."""
    kind = change.kind
    if kind == SKIPPED:
        return _advance_past(head, change)
    keeps_owner = kind not in ("RELEASE", "DELETE")
    # This runs for each event, so the arguments are positional for speed.
    return Head(
        head.agent_id,
        change.epoch,
        change.nonce if keeps_owner else None,
        change.node_id,
        change.incarnation,
        change.lease_ms,
        change.session_id,
        change.request_id,
        head.sequence + 1,
        head.version + 1 if kind in VERSIONED else head.version,
        hash_after_claim(head.hash, change.digest) if kind == "CLAIM" else change.digest,  # hash
        change.digest,  # record
        kind == "DELETE" or (head.deleted and kind not in _REVIVING),  # deleted
        change.created_at,  # updated_at
    )


def _advance_past(head: Head, skipped: StateChange) -> Head:
    """The head after a skipped record. Its fields are unknown, so the owner stays the same."""
    return msgspec.structs.replace(
        head,
        sequence=head.sequence + 1,
        version=head.version + 1,
        hash=skipped.digest,
        record=skipped.digest,
        deleted=False,
    )


OUTSIDE = frozenset({"BARRIER", "PART"})
"""Records with an agent's key that are not part of its chain, and do not change the agent."""
PATCHING = frozenset({"CHANGE", "RESTORE", SKIPPED})
"""Records whose ``patch`` is applied to the state."""
VERSIONED = frozenset({"CHANGE", "RESTORE", "DELETE", SKIPPED})
"""Records that raise the version."""
_REVIVING = frozenset({"CLAIM", "CHANGE", "RESTORE"})
"""Records after which a deleted agent exists again."""
_WHOLE_RESTORE_FOLD = 3
"""Up to this fold version, the patch of a RESTORE applies to the empty state. In later ones, it
applies to the present state, like that of a CHANGE.
"""


def resets(change: StateChange) -> bool:
    """Whether a record replaces the state, whatever that was before."""
    kind = change.kind
    return kind == "DELETE" or (kind == "RESTORE" and change.fold <= _WHOLE_RESTORE_FOLD)


@dataclass(slots=True)
class FoldedAgent:
    """An agent folded from the log: head, state document, and the number of admitted changes that
    did not apply.
    """

    head: Head
    document: Document
    inapplicable: int = 0
    own: set[int] | None = field(default=None, init=False, repr=False, compare=False)
    """After :meth:`share`: the ids of the containers that no other agent has."""

    def share(self) -> FoldedAgent:
        """A copy of the agent, made in constant time.

        Folding a record into either agent leaves the other unchanged, and copies only the
        containers on the patch's paths. Any other code that changes a document, such as a draft,
        needs a deep copy if :attr:`is_shared`.
        """
        twin = FoldedAgent(self.head, self.document.copy(), self.inapplicable)
        self.own, twin.own = set(), set()
        return twin

    @property
    def is_shared(self) -> bool:
        """Whether parts of the document may belong to another agent, too."""
        return self.own is not None


def new_agent(agent_id: str) -> FoldedAgent:
    """An agent before its first record."""
    return FoldedAgent(genesis(agent_id), new_document())


def restored_agent(head: Head, patch: bytes) -> FoldedAgent:
    """An agent at ``head`` with the state that ``patch`` makes from the empty one."""
    agent = FoldedAgent(head, new_document())
    if patch:
        apply_stored(agent, patch)
    return agent


def is_in_parts(patch: bytes) -> bool:
    """Whether ``patch`` only refers to parts in other records; see
    :mod:`headwater.log.large_patches`. A real patch is a MessagePack array, and a reference is a
    map.
    """
    return bool(patch) and patch[0] & 0xF0 == 0x80  # the marker of a small map


def fold(agent: FoldedAgent, change: StateChange) -> Admission:
    """Apply one record to ``agent`` in place. A record that is not admitted changes nothing.

    The result depends only on the arguments, so all readers of the same records have the same
    agent. Large patches must be joined before (:func:`~headwater.log.large_patches.joined`), or
    this raises :class:`Unprovable`.
    """
    admission = admit(agent.head, change)
    if admission is Admission.ADMITTED:
        kind, patch = change.kind, change.patch
        if kind in PATCHING and is_in_parts(patch):
            raise Unprovable(f"agent {change.agent_id!r}: the parts of a change were not read")
        head = advance(agent.head, change)
        if resets(change):
            restored = restored_agent(head, patch if kind in PATCHING else b"")
            agent.document, agent.inapplicable = restored.document, restored.inapplicable
        elif patch and kind in PATCHING:
            apply_stored(agent, patch)
        agent.head = head
    return admission


def apply_stored(agent: FoldedAgent, patch: bytes) -> None:
    """Apply an admitted patch, or count it if it does not apply.

    Whether it applies depends only on the patch and the document. If memory or stack runs out, this
    raises and leaves ``agent`` unchanged.
    """
    apply_all(agent, (decode_stored(patch),))


def decode_stored(patch: bytes) -> Any:
    """Decode an admitted patch. A corrupt one yields None, which applies to no state."""
    try:
        return decode_shallow(patch)
    except UndecodableRecord:
        return None


def apply_all(agent: FoldedAgent, patches: Iterable[Any]) -> None:
    """Like :func:`apply_stored`, for several patches that are already decoded."""
    document = agent.document
    for ops in patches:
        try:
            if type(ops) is list:
                apply_patch(document, ops, agent.own)
                continue
        except ChangeRejected:
            pass
        agent.inapplicable += 1

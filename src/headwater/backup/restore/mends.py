"""The records by which a partial restore or rebuild replaces a state, or deletes it."""

from __future__ import annotations

from hashlib import sha256
from typing import NamedTuple

from msgspec.structs import replace

from headwater.concurrency.clock import wall_ms
from headwater.log.chain import NO_RECORD
from headwater.log.fold import Head
from headwater.log.messages.inboxes import RUN_REQUEST, is_inbox, run_requests
from headwater.log.records import Encoder
from headwater.state.model import Document
from headwater.state.patch import SET, Op, encode_patch

WRITER = "restore"


class Mend(NamedTuple):
    """A RESTORE or a DELETE that extends ``head``."""

    head: Head
    kind: str
    patch: bytes
    request_id: str | None = None

    @classmethod
    def restoring(cls, head: Head, document: Document) -> Mend:
        """For an inbox, it repeats the requests for a run, which may not have reached the life."""
        ops: list[Op] = [(SET, (name,), value) for name, value in document.items()]
        if is_inbox(head.agent_id) and (asked := run_requests(document)):
            newest = max(each.rerun_id or each.id for each in asked)
            ops.append((SET, tuple(RUN_REQUEST), [document["task"], newest]))
        return cls(head, "RESTORE", encode_patch(ops), document["request_id"])

    def encode(self) -> bytes:
        """As a record of ``events``. An agent keeps its owner."""
        head = self.head
        if not head.owned:
            head = replace(head, node_id=WRITER, incarnation=bytes(16), lease_ms=0)
        encoder = Encoder(
            agent_id=head.agent_id,
            epoch=head.epoch,
            nonce=head.nonce,
            session_id=head.session_id or WRITER,
            request_id=self.request_id,
            node_id=head.node_id,
            incarnation=head.incarnation,
            lease_ms=head.lease_ms,
        )
        return encoder.record(self.kind, head.hash, head.sequence + 1, self.patch, wall_ms())


def unknown_hash(key: bytes) -> bytes:
    """Stands for the hash that an agent's lost records have led to."""
    return sha256(b"unknown head\0" + key).digest()


def unknown_head(head: Head, *, epoch: int, sequence: int, version: int) -> Head:
    """Stands for the head that lost records have led to. It has no owner."""
    unknown = unknown_hash(head.agent_id.encode())
    head = replace(head, hash=unknown, record=NO_RECORD, nonce=None, deleted=False)
    return replace(head, epoch=epoch, sequence=sequence, version=version)


def raised(head: Head, *, version: int = 0, epoch: int = 0) -> Head:
    """A head with at least these numbers, so that none is used twice."""
    version, epoch = max(version, head.version), max(epoch, head.epoch)
    if not (lost := version - head.version + epoch - head.epoch):
        return head
    return unknown_head(head, epoch=epoch, sequence=head.sequence + lost, version=version)

"""Repairs agents whose state the log no longer verifies, and reconstructs states from others."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta

from headwater.backup.snapshot_sources import is_answer
from headwater.concurrency.clock import wall_ms
from headwater.errors import (
    AgentNotFound,
    Conflict,
    HeadwaterError,
    InvalidState,
    UndecodableRecord,
    Unprovable,
)
from headwater.kafka.produce.writer import open_writer
from headwater.lifecycle.family.child_reports import try_owed_reports
from headwater.lifecycle.node_copies import node_copies
from headwater.lifecycle.restore import owe_reports
from headwater.log.fold import PATCHING, FoldedAgent, Head
from headwater.log.large_patches import decode_large, join
from headwater.log.messages.dead_letters import MESSAGE_BYTES, dead_letter, encode_letter
from headwater.log.records import SKIPPED, StateChange, check_agent_id
from headwater.producer.ownership.claim import Claimant, Claimer
from headwater.producer.sessions.context import Context
from headwater.producer.sessions.lifetime import own, releasing
from headwater.producer.sessions.session import Session
from headwater.recovery.derive import (
    Dependencies,
    Derivation,
    Derivations,
    TopicRecords,
)
from headwater.recovery.fallbacks import Attempt, Event, find_last, replay_to
from headwater.recovery.history.replaced import Remains
from headwater.recovery.recover import HeadsOnly, Recovered
from headwater.state.model import AgentState, Document, new_document, validate
from headwater.state.patch import Op, decode_patch
from headwater.state.runtime.entries import keep_runtime, replay_runtime, runtime_of
from headwater.state.runtime.kept_calls import keep_calls
from headwater.state.runtime.ledger import keep_ledger, replay_ledger
from headwater.state.values.codec import copy_value

log = logging.getLogger("headwater.repair")

_CLAIM_TIMEOUT = timedelta(seconds=30)


@dataclass(frozen=True, slots=True, kw_only=True)
class Dropped:
    """An event that a repair leaves out, since nothing verifies the state that it applied to."""

    offset: int
    kind: str
    sequence: int
    size_bytes: int
    created_at: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Repaired:
    """What a repair did, or would do. ``version`` is the version that is kept, and ``head`` the
    version that cannot be verified. They are equal if nothing was broken. ``dropped`` lists the
    retained events between them, which the repair copies to dead-letters.

    No version is lost if a declared derivation recomputes the state from the agents and topics in
    ``derived_from``, or if the node in ``copies`` has written its copy. In a dry run, ``copies``
    names the nodes that may have a copy, and the other fields assume that none does.
    """

    agent_id: str
    version: int
    head: int
    dropped: tuple[Dropped, ...] = ()
    tried: tuple[Attempt, ...] = ()
    derived_from: tuple[str, ...] = ()
    copies: tuple[str, ...] = ()

    @property
    def broken(self) -> bool:
        """Whether anything had to be repaired."""
        return (
            bool(self.derived_from or self.copies)
            or self.version != self.head
            or bool(self.tried and self.tried[-1].refused)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Reconstructed:
    """One agent of a reconstruction: whether its state was ``lost``, and made anew. ``error`` where
    that failed.
    """

    agent_id: str
    lost: bool
    error: HeadwaterError | None = None


@dataclass(frozen=True, slots=True)
class _LeftOut:
    """What remains of the changes that a repair leaves out."""

    events: list[Event]
    remains: Remains


def _may_follow(head: Head, change: StateChange) -> bool:
    """Whether a record may be part of the chain after ``head``."""
    return change.sequence > head.sequence or change.epoch > head.epoch or change.kind == SKIPPED


class Repairer:
    """Repair and reconstruction, for :class:`~headwater.client.Client`."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._recovery = context.recovery
        self._derivations = Derivations()

    def repair(
        self,
        agent_id: str,
        *,
        dry_run: bool,
        reason: str,
        timeout: timedelta,
        before_loss: Callable[[Session], None] = lambda session: None,
    ) -> Repaired:
        """See ``Client.repair``. If versions will be lost, ``before_loss`` is called under the
        repair's claim.
        """
        agent_id = check_agent_id(agent_id)
        if intact := self._intact(agent_id):
            return intact
        # Before the claim, which would make an owner drop its copy.
        wait_s = max(timeout, _CLAIM_TIMEOUT).total_seconds()
        with node_copies(self._context.config, agent_id, wait_s) as copies:
            newest = self._newest(agent_id)
            if dry_run:
                holders = tuple(copies.holders()) if copies else ()
                return dataclasses.replace(self._prepared(newest)[1], copies=holders)
            if copies and (node_id := copies.write()):
                version = newest.version
                return Repaired(agent_id=agent_id, version=version, head=version, copies=(node_id,))
        # First: until then, an owner may change the agent further, or repair it.
        with self._owning(agent_id, timeout) as session:
            claimed = session.recovered
            if intact := self._intact(agent_id, claimed.next_offset):
                return intact
            document, repaired, left = self._prepared(claimed, owes_reports=True)
            self._set_aside(agent_id, left, repaired, reason)
            if repaired.version < repaired.head:
                before_loss(session)
            session._put_repaired(document)
            try_owed_reports(self._context, agent_id, document, session.version)
        return repaired

    def _intact(self, agent_id: str, until: int | None = None) -> Repaired | None:
        """The result for an agent that needs no repair; None if every source fails to verify it."""
        try:
            found = self._recovery.recover(agent_id, until=until)
        except Unprovable:
            return None
        return Repaired(agent_id=agent_id, version=found.version, head=found.version)

    def _prepared(
        self, newest: Recovered, *, owes_reports: bool = False
    ) -> tuple[Document, Repaired, _LeftOut]:
        """The state that an agent continues from, and what is left out."""
        kept, repaired, left = self._last(newest)
        verified = kept.document
        if not repaired.broken:
            return verified, repaired, left
        patches = list(self._patches(newest.agent_id, left.events))
        past = copy_value(verified) if owes_reports else None
        given = copy_value(runtime_of(verified))
        replay_ledger(verified, patches)
        replay_runtime(verified, patches)
        document, repaired = self._rederived(repaired) or (verified, repaired)
        is_past = document is verified
        keep_ledger(document, verified)
        if not is_past:
            given = runtime_of(document)
        keep_runtime(document, verified)
        keep_calls(document, given, self._context.now_ms(), is_past=is_past)
        if past is not None and is_past:  # a derived state has lost nothing
            owe_reports(self._context, newest.agent_id, document, past, newest.version + 1)
        return document, repaired, left

    def rewrite(self, found: Recovered, timeout: timedelta = _CLAIM_TIMEOUT) -> int:
        """See ``Client._rewrite``."""
        with self._owning(found.agent_id, timeout) as session:
            claimed = session.recovered
            found = self._recovery.advance(found, until=claimed.next_offset)
            if found.head.hash != claimed.head.hash:
                raise Unprovable(
                    f"agent {found.agent_id!r}: this copy of its state is at version "
                    f"{found.version}, and its chain hash is not the one of the log"
                )
            session._put_repaired(found.agent.document)
            return session.version

    def _rederived(self, repaired: Repaired) -> tuple[Document, Repaired] | None:
        """The state from its declared dependencies; None if it has none, or they do not give it."""
        agent_id = repaired.agent_id
        try:
            derivation = self._derivations.get(agent_id)
            if derivation is None:
                return None
            document = self._derived(derivation)
        except HeadwaterError as error:
            if not is_answer(error):
                raise
            log.warning(
                "agent %r: its state cannot be derived from its sources: %s", agent_id, error
            )
            return None
        sources = (*derivation.agents, *derivation.topics)
        return document, dataclasses.replace(repaired, version=repaired.head, derived_from=sources)

    def _last(self, newest: Recovered) -> tuple[FoldedAgent, Repaired, _LeftOut]:
        recovery, agent_id, partition = self._recovery, newest.agent_id, newest.partition
        entry, _ = recovery.lookup(partition, agent_id.encode())
        if entry is None:
            raise AgentNotFound(f"agent {agent_id!r} is not in the index")
        agent, search, events = find_last(
            recovery,
            partition,
            entry,
            until=newest.next_offset,
            sources=recovery.sources,
            rebuild=recovery.rebuild,
        )
        deletion = recovery.deletions.last(agent_id)
        if deletion is not None and agent.head.version < deletion.version:  # a predecessor's state
            own = [event for event in events.own if not deletion.covers(event.change)]
            events, empty = (
                dataclasses.replace(events, own=own),
                FoldedAgent(deletion.head, new_document()),
            )
            agent, _ = replay_to(empty, 0, events, newest.head, recovery.read_events)
        elif search.is_verified:  # the indexed head; the tail follows
            agent, _ = replay_to(agent, 0, events, newest.head, recovery.read_events)
        left = [
            event
            for event in events.own
            if event.change.kind in PATCHING and event.change.sequence > agent.head.sequence
        ]
        dropped = tuple(
            Dropped(
                offset=event.offset,
                kind=event.change.kind,
                sequence=event.change.sequence,
                size_bytes=len(event.value),
                created_at=event.change.created_at,
            )
            for event in left
        )
        repaired = Repaired(
            agent_id=agent_id,
            version=agent.head.version,
            head=newest.version,
            dropped=dropped,
            tried=tuple(search.tried),
        )
        later = (event for event in events.own if _may_follow(agent.head, event.change))
        remains = Remains(
            head=newest.head,
            next_offset=newest.next_offset,
            indexed=entry.head,
            snapshot_hash=entry.snapshot_hash,
            increments=search.increments_after(agent.head.version),
            events=dict(self._with_parts(agent_id, later)),
        )
        return agent, repaired, _LeftOut(left, remains)

    def _patches(self, agent_id: str, events: Iterable[Event]) -> Iterator[list[Op]]:
        """The patches of these events, as far as they can be read."""
        for event in events:
            patch = event.change.patch
            with suppress(UndecodableRecord, Unprovable):
                if (large := decode_large(patch, event.offset)) is not None:
                    patch = join(large, agent_id, self._recovery.read_events)
                yield decode_patch(patch)

    def _set_aside(self, agent_id: str, left: _LeftOut, repaired: Repaired, why: str) -> None:
        config, partition = self._context.config, self._recovery.partition_of(agent_id)
        writer = open_writer(config, "writing dead letters", message_max_bytes=MESSAGE_BYTES)
        begins = (
            f"was derived from {', '.join(repaired.derived_from)}"
            if repaired.derived_from
            else f"continued from version {repaired.version}"
        )
        reason = (
            f"left out by a repair of agent {agent_id!r}, which {begins}: the log does not prove "
            "the state that this applied to" + (f" ({why})" if why else "")
        )
        for topic, offset, key, value in self._remains(agent_id, left):
            letter = dead_letter(
                topic=config.topic(topic),
                partition=partition,
                offset=offset,
                reason=reason,
                key=key.encode(),
                value=value,
                found_at=wall_ms(),
                whole=True,
            )
            writer.put(config.topic("dead-letters"), 0, None, encode_letter(letter))
        writer.settle()

    def _remains(self, agent_id: str, left: _LeftOut) -> Iterator[tuple[str, int, str, bytes]]:
        """Topic, offset, key and value of each dead letter. Retention deletes the originals."""
        for key, piece in left.remains.pieces():
            yield "snapshots", -1, key, piece
        for offset, value in self._with_parts(agent_id, left.events):
            yield "events", offset, agent_id, value

    def _with_parts(self, agent_id: str, events: Iterable[Event]) -> Iterator[tuple[int, bytes]]:
        """Offsets and values of events, each behind the records that hold its parts."""
        for event in events:
            patches = event.change.kind in PATCHING
            large = decode_large(event.change.patch, event.offset) if patches else None
            if large is not None:
                parts = self._recovery.read_events(agent_id, large.parts)
                if len(parts) == len(large.parts):  # some alone are of no use
                    yield from parts.items()
            yield event.offset, event.value

    def _newest(self, agent_id: str) -> Recovered:
        """An agent's head without its state, whether or not that can be verified."""
        heads = HeadsOnly(self._context.config, self._recovery.partitions)
        try:
            return heads.recover_or_empty(agent_id)
        finally:
            heads.close()

    @contextmanager
    def _owning(self, agent_id: str, timeout: timedelta) -> Iterator[Session]:
        """Own an agent by its head alone."""
        context = self._context
        heads = HeadsOnly(context.config, self._recovery.partitions)
        try:
            claimer = Claimer(heads, context.lease, context.claims, context.claimer.owners)
            blind = dataclasses.replace(context, recovery=heads, claimer=claimer)
            who = Claimant(agent_id=agent_id, session_id="repair", request_id=None)
            session = own(blind, who, "wait", timeout.total_seconds())
            with releasing(session):
                yield session
        finally:
            heads.close()

    def declare(self, derivation: Derivation) -> None:
        """See ``Client.derive``."""
        self._derivations.declare(derivation)

    def reconstruct(self, agent_ids: Iterable[str] | None) -> list[Reconstructed]:
        """See ``Client.reconstruct``."""
        return [self._reconstruct(d) for d in self._derivations.ordered(agent_ids)]

    def _reconstruct(self, derivation: Derivation) -> Reconstructed:
        agent_id = derivation.agent_id
        try:
            self._recovery.recover(agent_id)
        except AgentNotFound, Unprovable:
            pass
        except HeadwaterError as error:
            return Reconstructed(agent_id=agent_id, lost=False, error=error)
        else:
            return Reconstructed(agent_id=agent_id, lost=False)
        try:
            known = self._newest(agent_id).head
            if known.deleted:
                return Reconstructed(agent_id=agent_id, lost=False)
            document = self._derived(derivation)
            if known.exists:
                self.repair(agent_id, dry_run=False, reason="reconstruct", timeout=_CLAIM_TIMEOUT)
            else:
                self._create(known, document)
        except HeadwaterError as error:
            return Reconstructed(agent_id=agent_id, lost=True, error=error)
        return Reconstructed(agent_id=agent_id, lost=True)

    def _create(self, known: Head, document: Document) -> None:
        with self._owning(known.agent_id, _CLAIM_TIMEOUT) as session:
            if session.recovered.head.sequence != known.sequence + 1:
                raise Conflict(f"agent {known.agent_id!r} was changed while its state was derived")
            session._put(document)

    def rebuild(self, agent_id: str) -> Document | None:
        """What a recovery asks for where nothing else verifies a state."""
        derivation = self._derivations.get(agent_id)
        return None if derivation is None else self._derived(derivation)

    def _source(self, agent_id: str) -> AgentState:
        """A state that others derive from; if it is lost, it is derived itself."""
        try:
            return self._recovery.recover(agent_id).state
        except AgentNotFound, Unprovable:
            derivation = self._derivations.get(agent_id)
            if derivation is None:
                raise
        return AgentState.from_document(agent_id, self._derived(derivation), self._recovery.types)

    def _derived(self, derivation: Derivation) -> Document:
        agent_id = derivation.agent_id
        given = Dependencies(
            agents={name: self._source(name) for name in derivation.agents},
            topics={name: TopicRecords(self._context.config, name) for name in derivation.topics},
        )
        try:
            state = derivation.derive(given)
        except HeadwaterError:
            raise
        except Exception as error:  # any error of the user's code
            raise InvalidState(
                f"deriving the state of agent {agent_id!r} failed: {error!r}", "derive"
            ) from error
        if type(state) is not AgentState:
            raise InvalidState(
                f"deriving the state of agent {agent_id!r} gave a {type(state).__name__}, "
                "not an AgentState", "derive",
            )  # fmt: skip
        document = state.to_document(self._recovery.types)
        document["session_id"] = document["session_id"] or "reconstructed"
        validate(document, agent_id)
        return document

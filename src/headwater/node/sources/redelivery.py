"""Delivers the dead letters of sources again, with the functions that their kinds have now.

A run assigns each letter to an agent by a note, and the first note counts. Every process then
delivers the letter at the same position: the note's offset, in a stream of the run that wrote it.
So an inbox drops repeats as it does those of a source, and for as long.

Notes:
- A dry run lists each record's agent, but does not check whether that agent accepts messages.
- The command holds the whole ``dead-letters`` topic in memory.
- A letter leaves the list when it is delivered, when ``key`` shows that it is a duplicate, or when
  ``where`` or ``since`` now skips it. So to drop a letter, let ``decode`` accept it and ``where``
  reject it. An agent gets its letters oldest first, after the records that it already has.
- Retention removes the key, value, headers and reason of a letter that has left the list, by
  default within 30 hours. Its place, sizes, kind, timestamp and hash stay, and identify a repeat.
- The command delivers no record twice, even if it runs twice at once. However, it cannot tell that
  a reset of the group's offsets has delivered the same record. If you use both, set the source's
  ``key``.
- If several kinds read the topic, a letter goes only to the kind that failed.
- A letter from a release before 0.7.0 does not name its kind, so select one class that reads the
  topic. If the original record is gone, the letter's timestamp is used.
- A record above 1.1 MB is read from its original topic, so you need a node's ACLs.
- If an inbox stays full or the command is killed, the next run delivers the letter to the same
  agent, even if ``agent_id`` has changed.
- An erased letter is never delivered.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from hashlib import sha256
from typing import Literal

from headwater.concurrency.clock import back_off
from headwater.concurrency.staged import CALLS_PER_BATCH, Staged
from headwater.concurrency.threads import pause
from headwater.diagnostics.crash_points import crash_point
from headwater.diagnostics.text import error_text
from headwater.errors import HeadwaterError, RetryableError
from headwater.kafka.consume.reader import TopicReader
from headwater.kafka.consume.transaction_outcomes import header_pairs
from headwater.kafka.groups.source_consumer import RawRecord
from headwater.kafka.produce.writer import Writer, open_writer
from headwater.lifecycle.lifecycle import Lifecycle
from headwater.log.messages.dead_letters import DeadLetter, encode_letter
from headwater.log.messages.inboxes import SourcePosition
from headwater.log.messages.redeliveries import LetterNote, LetterStage
from headwater.node.hosted import AgentKind
from headwater.node.sources.source import (
    REFUSALS,
    Source,
    SourceLetter,
    map_record,
    record_of,
    refused,
)
from headwater.producer.messages.inboxes import offsets_in_inbox
from headwater.recovery.history.replaced import read_letter_table

_FIRST_WAIT_S, _LONGEST_WAIT_S = 0.05, 1.0
_MOST_OUTAGES = 10
"""After so many in a row a source's functions are not called again: each may be a timeout."""


@dataclass(slots=True)
class LetterAttempt:
    """What a run does with one letter. ``reason`` says why it has failed."""

    number: int
    letter: DeadLetter
    kind: AgentKind
    outcome: Literal["ready", "delivered", "skipped", "failed"] = "failed"
    reason: str = ""
    agent_id: str = ""
    mapped: SourceLetter | None = None
    is_lost: bool = False


_Queue = list[tuple[LetterNote, LetterAttempt, SourceLetter]]


class LetterRedelivery:
    """One run: :meth:`plan`, which writes nothing, and then :meth:`deliver`. For one thread."""

    def __init__(self, life: Lifecycle, kinds: Mapping[str, AgentKind]) -> None:
        self._life, self._context, self._kinds = life, life.context, kinds
        self._runs = {kind.name: secrets.token_hex(6) for kind in kinds.values()}
        self._table = read_letter_table(life.recovery)
        self._attempts: dict[int, LetterAttempt] = {}
        self._repeats: dict[int, int] = {}
        """By the number of a letter, that of the first one of the same record."""
        self._outages: dict[tuple[str, str], list[str]] = {}
        self._unreadable: dict[str, HeadwaterError] = {}

    def plan(self, is_wanted: Callable[[DeadLetter], bool]) -> list[LetterAttempt]:
        """Map the letters of the kinds' sources that are still listed, oldest first."""
        firsts: dict[object, dict[int, int]] = {}
        for number, letter in self._table.letters.items():
            if not (letter.has_record and (readers := self._readers(letter)) and is_wanted(letter)):
                continue
            kind, source = readers[0]
            # A topic can use an offset again. A letter of an older release has no timestamp.
            same = firsts.setdefault((kind.name, letter.place, letter.sha256), {})
            at = letter.timestamp_ms
            first = next((n for n, ms in same.items() if ms == at or min(ms, at) < 0), number)
            if first == number:
                same[number] = at
            if self._table.stage(number) is LetterStage.CLOSED:
                continue
            attempt = LetterAttempt(number, letter, kind)
            if len(readers) > 1:
                attempt.reason = "its letter does not say which kind it was for; name one class"
            elif first != number:
                self._repeats[number] = first
                continue
            else:
                self._map(attempt, source)
            self._attempts[number] = attempt
        return list(self._attempts.values())

    def _readers(self, letter: DeadLetter) -> list[tuple[AgentKind, Source]]:
        kinds = (k for k in self._kinds.values() if letter.kind in ("", k.name, *k.former_names))
        return [(k, source) for k in kinds for source in k.sources if source.topic == letter.topic]

    def _map(self, attempt: LetterAttempt, source: Source) -> None:
        context = self._context
        outages = self._outages.setdefault((attempt.kind.name, source.topic), [])
        if len(outages) >= _MOST_OUTAGES:
            attempt.reason = f"not tried after {len(outages)} outages in a row: {outages[-1]}"
            return
        try:
            record = self._record(attempt.letter)
        except HeadwaterError as error:
            attempt.reason = f"it has to be read from its topic: {error}"
            return
        if record is None:
            attempt.reason = "its letter has only its beginning, and its topic no longer has it"
            attempt.is_lost = True
            return
        try:
            types = context.recovery.types
            found = map_record(source, record, context.config, types, context.now_ms())
        except Exception as error:  # noqa: BLE001 - of the application's functions
            outages.append(error_text(error))
            attempt.reason = f"it cannot be decoded now: {outages[-1]}"
            return
        outages.clear()
        if isinstance(found, SourceLetter):
            attempt.outcome, attempt.mapped, attempt.agent_id = "ready", found, found.agent_id
        elif found is None:
            attempt.outcome = "skipped"
        else:
            attempt.reason = found.reason

    def _record(self, letter: DeadLetter) -> RawRecord | None:
        """From its topic, if the letter lacks a part of it."""
        kept, topic = record_of(letter), letter.topic
        if letter.is_whole and letter.kind:
            return kept
        if topic not in self._unreadable:
            try:
                source = TopicReader(topic, self._context.recovery.scans)
                is_kept = letter.offset in range(*source.range(letter.partition))
                found = source.get(letter.partition, letter.offset) if is_kept else None
                if found is not None and sha256(found.value() or b"").digest() == letter.sha256:
                    content = found.key(), found.value(), header_pairs(found)
                    return RawRecord(*kept[:3], *content, found.timestamp()[1])
            except HeadwaterError as error:
                self._unreadable[topic] = error
        if letter.is_whole:
            return kept._replace(timestamp_ms=letter.found_at)
        if topic in self._unreadable:
            raise self._unreadable[topic]
        return None

    def deliver(self, patience_s: float) -> None:
        """Carry out the plan, and set the outcomes of its attempts. Full inboxes are tried until
        none has taken a letter for ``patience_s``.
        """
        with closing(open_writer(self._context.config, "noting dead letters")) as writer:
            until = self._write(writer, self._first_notes())
            crash_point("redelivery.after_assignment")
            if until:
                self._table = read_letter_table(self._life.recovery, until)
            queues, idle_rounds, moved_s = self._queues(), 0, time.monotonic()
            while queues:
                idle_rounds += 1
                for at in range(0, len(queues), CALLS_PER_BATCH):
                    if notes := self._deliver_batch(queues[at : at + CALLS_PER_BATCH]):
                        crash_point("redelivery.before_outcome")
                        self._write(writer, notes)
                        idle_rounds, moved_s = 0, time.monotonic()
                queues = [each for each in queues if each]
                if not queues or time.monotonic() - moved_s >= patience_s:
                    break
                pause(back_off(idle_rounds, _FIRST_WAIT_S, _LONGEST_WAIT_S))

    def _first_notes(self) -> Iterable[LetterNote]:
        """Repeats come first: once the original is erased, nothing shows that they are repeats."""
        notes, known = dict[int, LetterNote](), self._table.notes
        for number, each in self._attempts.items():
            is_assigned = self._table.stage(number) is LetterStage.ASSIGNED
            new = LetterNote(
                number, LetterStage.ASSIGNED, each.agent_id, self._runs[each.kind.name]
            )
            new = new._replace(at=self._context.now_ms())
            if each.outcome == "skipped":
                notes[number] = known.get(number, new)._replace(stage=LetterStage.CLOSED)
            elif each.outcome == "ready" and not is_assigned:
                notes[number] = new
        for number, first in self._repeats.items():
            if note := notes.get(first) or known.get(first):
                yield note._replace(number=number, stage=LetterStage.CLOSED)
        yield from notes.values()

    def _write(self, writer: Writer, notes: Iterable[LetterNote]) -> int:
        """Returns the offset after them; 0 if there are none."""
        topic, offsets = self._context.config.topic("dead-letters"), [-1]
        for note in notes:
            writer.put(topic, 0, None, encode_letter(note.as_letter()), offsets.append)
        writer.settle()
        return max(offsets) + 1

    def _queues(self) -> list[_Queue]:
        """The assigned letters by agent. An inbox would take a letter for a repeat after a later
        one of the same run, so none passes one that may still be delivered.
        """
        for number, each in self._attempts.items():
            if each.outcome == "ready" and self._table.stage(number) is LetterStage.CLOSED:
                each.outcome = "delivered"  # by another run
            elif each.outcome == "ready":
                each.outcome, each.reason = "failed", "its agent has just refused it, or was erased"
        queues: dict[tuple[str, str], _Queue] = {}
        held_up: dict[tuple[str, str], str] = {}
        for note in self._table.assignments():
            letter, attempt = self._table.letters.get(note.number), self._attempts.get(note.number)
            if letter is None or not letter.has_record or (attempt and attempt.is_lost):
                continue
            stream = note.agent_id, _position(note, letter).stream
            if attempt is None or attempt.mapped is None:
                held_up.setdefault(stream, letter.place)
            elif stream in held_up:
                attempt.reason = f"{held_up[stream]} has to be delivered or skipped first"
            else:
                attempt.agent_id = note.agent_id
                queue = queues.setdefault((note.agent_id, attempt.kind.name), [])
                queue.append((note, attempt, attempt.mapped))
        return list(queues.values())

    def _deliver_batch(self, queues: Sequence[_Queue]) -> list[LetterNote]:
        """Leaves in each queue what is worth another try, and returns the outcomes of the rest."""
        notes: list[LetterNote] = []
        outcomes = self._context.batcher.together(map(self._delivering, queues))
        for queue, outcome in zip(queues, outcomes, strict=True):
            count, reason, may_pass = 0, "its agent's inbox is full", True
            try:
                count = outcome.result()
            except REFUSALS as error:
                notes += self._refuse(queue, error)
                queue.clear()
            except HeadwaterError as error:
                reason, may_pass = error_text(error), isinstance(error, RetryableError)
            notes += [_delivered(note, attempt) for note, attempt, _ in queue[:count]]
            for _, attempt, _ in queue[count:]:
                attempt.reason = reason
            del queue[: count if may_pass else None]
        return notes

    def _delivering(self, queue: _Queue) -> Staged[int]:
        letters = [(mapped.message, _position(note, each.letter)) for note, each, mapped in queue]
        note, first, mapped = queue[0]
        deliveries = self._life.deliveries
        return deliveries.delivering(note.agent_id, first.kind.cls, letters, mapped.labels)

    def _refuse(self, queue: _Queue, error: HeadwaterError) -> Iterable[LetterNote]:
        """An interrupted run may have delivered some before the agent was cancelled."""
        offsets = offsets_in_inbox(self._context, queue[0][0].agent_id)
        for note, attempt, mapped in queue:
            if _position(note, attempt.letter).is_among(offsets):
                yield _delivered(note, attempt)
            else:
                attempt.reason = refused(mapped, error, note.at).reason
                yield note._replace(stage=LetterStage.REFUSED)


def _delivered(note: LetterNote, attempt: LetterAttempt) -> LetterNote:
    attempt.outcome, attempt.reason = "delivered", ""
    return note._replace(stage=LetterStage.CLOSED)


def _position(note: LetterNote, letter: DeadLetter) -> SourcePosition:
    return SourcePosition(f"{letter.topic}[redelivery-{note.run}]", note.offset)

"""The effects that a copy of an agent's past state would make again, and the warning about them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from headwater.cli.output import counted, local_time, record_json
from headwater.client import Client
from headwater.clock import wall_ms
from headwater.errors import HeadwaterError, PointNotFound
from headwater.log.fold import Admission
from headwater.recovery import Recovered, Recovery
from headwater.recovery.replay import PartitionReplay, Replay
from headwater.recovery.travel import past_of
from headwater.state.ledger import LEDGER, LedgerEntries, RecordedEffect, expired, restore_ledger
from headwater.state.ledger_notes import StepPosition
from headwater.state.life import start_of
from headwater.state.model import Document
from headwater.state.patch import decode_patch
from headwater.text import clean_text, printable

_MOST_LISTED = 20
_NAME_LENGTH = 200

_Outcome = Literal["recorded", "unknown", "repeated"]
"""A copy that comes to an effect gets its result, stops for a decision, or makes the call."""


class _Made(NamedTuple):
    effect: RecordedEffect
    position: StepPosition | None
    idempotent: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RepeatedEffects:
    """What an agent has made since ``version``, and a copy of that version lacks."""

    agent_id: str
    version: int
    effects: Sequence[tuple[RecordedEffect, _Outcome]] = ()
    """Oldest first, each with its outcome if the copy gets the later effects."""
    gap: str | None = None
    """Why there may be more."""

    def as_json(self) -> dict[str, Any]:
        """The fields that a command adds to its JSON."""
        effects = [
            record_json(effect, "key name began_at finished") | {"with_later_effects": outcome}
            for effect, outcome in self.effects
        ]
        return {"effects_since": effects, "effects_since_complete": self.gap is None}

    def warning(self, option: str, *, is_used: bool = False) -> list[str]:
        """The lines of the warning, if any. ``option`` is how to copy the later effects."""
        shown = [each for each in self.effects if each[1] == "repeated" or not is_used]
        since = f"{self.agent_id!r} has made since version {self.version}"
        lines = []
        if shown:
            lines += [
                f"warning: the new agent may repeat {counted(len(shown), 'effect')} that {since}:"
            ]
            lines += [_line(*each) for each in shown[:_MOST_LISTED]]
        if len(shown) > _MOST_LISTED:
            lines += [f"  and {len(shown) - _MOST_LISTED} more; --json lists all"]
        if self.gap is not None:
            lines += [f"warning: cannot list all effects that {since}: {printable(self.gap)}"]
        return lines + list(self._advice(option, is_used=is_used))

    def _advice(self, option: str, *, is_used: bool) -> Iterator[str]:
        outcomes = [outcome for _, outcome in self.effects]
        if not is_used and (self.gap or any(each != "repeated" for each in outcomes)):
            yield f"{option} avoids repeating the effects that the original still records"
        if count := outcomes.count("repeated"):
            yield f"{option} does not cover {counted(count, 'effect')} whose record has expired"
        if count := outcomes.count("unknown"):
            yield (
                f"with {option}, the fork has no result for {counted(count, 'effect')}, and stops "
                "there for a decision"
            )
        if any(each.step is None and self.agent_id in each.key for each, _ in self.effects):
            yield f"{option} does not cover a key that the program builds from agent.agent_id"


def _line(effect: RecordedEffect, outcome: _Outcome) -> str:
    name, key = (clean_text(each, _NAME_LENGTH) for each in (effect.name, effect.key))
    notes = [f"began {local_time(effect.began_at)}"]
    notes += [] if effect.finished else ["outcome unknown"]
    notes += ["expired"] if outcome == "repeated" else []
    return printable(f"  {name} ({key!r}), {', '.join(notes)}")


def repeated_effects(client: Client, past: Recovered) -> RepeatedEffects:
    """Compare a copy of ``past`` with what its agent has done since, except idempotent calls.

    A later history that cannot be read is a gap, so that the past state can still be copied.
    """
    history, made = client._history, _MadeEffects(past)
    copy, with_later, gap = history._forked(past), None, None
    try:
        newest = None
        with suppress(PointNotFound):  # another agent has the id by now
            newest = history._newest(past)
        if newest is not None:
            restore_ledger(with_later := history._forked(past), history._forked(newest))
        try:
            is_whole = made.read_events(client._recovery, newest)
        finally:
            if newest is not None:
                made.add_all(newest.agent.document)
        if not is_whole and LEDGER in (newest or past).agent.document["tool_contexts"]:
            gap = "some of its later events are no longer kept"
    except HeadwaterError as error:
        gap = str(error)
    keep_ms = round(client.config.effects_keep.total_seconds() * 1000)
    without, with_them = _CopiedLedger(copy, keep_ms), _CopiedLedger(with_later or copy, keep_ms)
    effects = [
        (each.effect, with_them.outcome(each))
        for each in made.found.values()
        if not each.idempotent and without.comes_to(each) and without.outcome(each) == "repeated"
    ]
    return RepeatedEffects(agent_id=past.agent_id, version=past.version, effects=effects, gap=gap)


class _CopiedLedger:
    """The ledger with which a copy begins."""

    def __init__(self, document: Document, keep_ms: int) -> None:
        contexts, step = document["tool_contexts"], document["step"]
        self._entries = LedgerEntries(contexts)
        self._position = self._entries.rounds.current, step
        # An idle agent keeps overdue effects. Its copy removes them before its first call.
        self._overdue = set(expired(contexts, step, wall_ms(), keep_ms))

    def comes_to(self, made: _Made) -> bool:
        return made.position is None or made.position >= self._position

    def outcome(self, made: _Made) -> _Outcome:
        key, position = made.effect.key, made.position
        found = None if key in self._overdue else self._entries.get(key)
        if found is not None and self._entries.position_of(found) == position:
            return "recorded" if found.finished and found.lost is None else "unknown"
        if position is not None and self._entries.may_have_expired(key, position):
            return "unknown"
        return "repeated"


class _MadeEffects:
    """The effects that an agent has made since a past state. Expired ones are read from events."""

    def __init__(self, past: Recovered) -> None:
        self._past = past
        self._before = LedgerEntries(past.agent.document["tool_contexts"])
        self._in_ledger: dict[str, _Made] = {}
        self.found: dict[tuple[str, StepPosition | None], _Made] = {}

    def read_events(self, recovery: Recovery, newest: Recovered | None) -> bool:
        """Add the effects of the later events, and return whether all of those are kept."""
        past, key = self._past, self._past.agent_id.encode()
        first, end = recovery.events_range(past.partition)
        point = past_of(recovery, past.agent_id).before(past.version)
        replay = Replay(point.agent, point.next_offset)
        if point.next_offset < first:
            replay = PartitionReplay(recovery, past.partition, {key}, first).of(key)
        if has_gap := replay.agent.head.version > past.version:
            self.add_all(replay.agent.document)
        for event in recovery.events(past.partition, {key}, max(first, replay.offset), end):
            before, step = replay.agent.head.version, replay.fold(recovery, event)
            is_later = replay.agent.head.version > max(before, past.version)
            if is_later and step.change and step.outcome == Admission.ADMITTED.value:
                if step.change.kind == "CHANGE":
                    self._add_changed(replay.agent.document, step.change.patch)
                else:
                    self.add_all(replay.agent.document)
        return not has_gap and replay.agent.head.version >= (newest or past).version

    def add_all(self, document: Document) -> None:
        if self._is_same_agent(document):
            entries = LedgerEntries(document["tool_contexts"])
            for effect in entries.effects():
                self._add(entries, effect, may_lack_intent=False)

    def _is_same_agent(self, document: Document) -> bool:
        return start_of(self._past.agent.document) in (None, start_of(document))

    def _add_changed(self, document: Document, patch: bytes) -> None:
        entries, keys = LedgerEntries(document["tool_contexts"]), _changed_keys(document, patch)
        for key in keys if keys and self._is_same_agent(document) else ():
            if (effect := entries.get(key)) is not None:
                self._add(entries, effect, may_lack_intent=True)
            elif (made := self._in_ledger.pop(key, None)) and _is_withdrawn(entries, made):
                del self.found[key, made.position]

    def _add(
        self, entries: LedgerEntries, effect: RecordedEffect, *, may_lack_intent: bool
    ) -> None:
        position, cancelled = entries.position_of(effect), entries.cancelled_step
        is_clean_up = position and cancelled and position[0] > cancelled.position[0]
        is_stopped = effect.unused and not effect.finished
        before = self._before.get(effect.key)
        if is_clean_up or is_stopped or (before and before.token == effect.token):
            return
        known = self.found.get((effect.key, position))
        if known and not known.idempotent and effect.key not in self._in_ledger:
            return  # it has expired, and stays made whatever the outcome of this second call
        if position is not None:
            idempotent = entries.call_of(effect).idempotent
        elif known:
            idempotent = known.idempotent and effect.finished
        else:  # only an idempotent call is recorded without an intent
            idempotent = may_lack_intent and effect.finished
        made = _Made(effect, position, idempotent)
        self.found[effect.key, position] = self._in_ledger[effect.key] = made


def _is_withdrawn(entries: LedgerEntries, made: _Made) -> bool:
    """Whether an effect that has left the ledger was not made or was undone, and did not expire."""
    if made.position is None:
        return not made.effect.finished
    return not entries.may_have_expired(made.effect.key, made.position)


def _changed_keys(document: Document, patch: bytes) -> list[str]:
    """The ledger's keys that a patch has changed; all, if it has replaced the ledger."""
    paths = [list(op[1]) for op in (decode_patch(patch) if patch else ())]
    own = [path for path in paths if path[:2] in (["tool_contexts"], ["tool_contexts", LEDGER])]
    if any(path[2:] == [] for path in own):
        return list(document["tool_contexts"].get(LEDGER, ()))
    return [path[2] for path in own]

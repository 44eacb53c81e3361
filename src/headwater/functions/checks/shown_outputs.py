"""What others have seen of a turn: a rerun must publish, reply and ask the same."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from headwater.functions.call_sites import CallSite
from headwater.functions.calls.actions import Mode
from headwater.functions.calls.identity import essence_of
from headwater.functions.replay import Replay
from headwater.producer.effects.call_inputs import digest_of
from headwater.state.drafts.draft import StateView
from headwater.state.runtime.inbox import Message
from headwater.state.runtime.journal import JOURNAL, NOTES, QUESTION_OF, SHOWN
from headwater.state.runtime.lifecycle import Failed
from headwater.state.values.defaults import is_generated


class TurnShown:
    """For one run. A value's *place* is what it is shown as, and a count."""

    def __init__(self, replay: Replay) -> None:
        self._replay, self._journal = replay, replay.journal
        self._unstored: dict[str, tuple[str, str]] = {}
        """The last place and digest of each key or reply, since a change shows only that value."""
        self.has_replied_failure = False

    def show(self, what: str, value: Any, site: CallSite) -> None:
        """Before a value is published or replied. A clean-up may show anything."""
        replay, place = self._replay, self._journal.numbered(what)
        replay.unused.shown.discard(place)
        if replay.mode is not Mode.RUNNING:
            return
        digest, noted = _digest(value), self._journal.get(SHOWN.of(place))
        if noted is None:
            if not self._unstored:
                self._journal.edit(self._store)
            self._unstored[what] = place, digest
        elif noted == digest:
            self._unstored.pop(what, None)
        else:
            replay.diverge(site, f"{what} has another value than others have seen")

    def reply(self, message: Message, value: Any, site: CallSite) -> None:
        """:meth:`show` for the reply to a caller."""
        self.has_replied_failure |= isinstance(value, Failed)
        self.show(f"the reply to message {message.id}", value, site)

    def _store(self, _: object, state: StateView) -> None:
        for place, digest in self._unstored.values():
            state.tool_contexts[JOURNAL].setdefault(NOTES, {})[str(SHOWN.of(place))] = digest
        self._unstored.clear()

    def name_of_question(self, stem: str, question: Any) -> str:
        """For a question without a key. Its name keeps the digest of its first generated fields."""
        name = self._journal.numbered(stem + (exact := digest_of(question)))
        if (digest := _digest(question)) == exact:
            return name
        note = QUESTION_OF.of(self._journal.numbered(stem + digest))
        self._journal.put(note, name := self._journal.get(note, name), is_urgent=False)
        return name


def _digest(value: Any) -> str:
    if isinstance(value, Failed):
        return digest_of("failed", value.reason)
    with suppress(RecursionError):  # it contains itself, which storing it reports
        value = essence_of(value, is_generated)
    return digest_of(value)

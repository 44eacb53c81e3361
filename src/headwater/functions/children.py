"""A function's children: ``ctx.spawn`` and ``ctx.gather``."""

from __future__ import annotations

from collections import Counter
from functools import partial
from itertools import chain, takewhile
from types import GenericAlias
from typing import Any

from headwater.client import Client
from headwater.client.internals import lifecycle_of
from headwater.config.levels import EVENTUAL
from headwater.errors import AgentFailed, CodeMismatch, ConfigError
from headwater.functions.call_sites import CallSite
from headwater.functions.calls.actions import Mode
from headwater.functions.calls.identity import label_of
from headwater.functions.replay import Replay, Suspension
from headwater.functions.waits import TurnWaits
from headwater.lifecycle.arguments import CLAIM_TIMEOUT
from headwater.recovery.bulk import look_many
from headwater.state.drafts.spawn import add_child
from headwater.state.ids import prefixed_id
from headwater.state.runtime.child_reports import AWAITED, USUAL_TOPIC
from headwater.state.runtime.entries import runtime_of
from headwater.state.runtime.journal import (
    LATE_IN,
    OPENING,
    OUTCOME_OF,
    POLLS_IN,
    RECORDS,
    REPORTS,
    WAITS_AT,
)
from headwater.state.runtime.lifecycle import (
    CHILDREN,
    Failed,
    KindLike,
    StartRecord,
    as_labels,
    former_names,
    kind_name,
    outcome_of,
    state_version_of,
    wait_of,
)
from headwater.state.runtime.spawns import report_key
from headwater.state.values.codec import unpack
from headwater.state.values.conversion import Stored

_LATE = "it did not finish in time"
_SHORTEST_POLL_MS, _LONGEST_POLL_MS = 10_000, 3_600_000


class FailedChild(Failed):
    """It is false, so that ``all(results)`` does not take it for a success."""

    __slots__ = ()

    def __bool__(self) -> bool:
        return False


class TurnChildren:
    """A child's outcome is a note of the turn that took its report: its value and its error."""

    def __init__(self, replay: Replay, waits: TurnWaits, client: Client) -> None:
        self._replay, self._journal, self._control = replay, replay.journal, replay.control
        self._waits, self._client = waits, client
        self._types = replay.control.types
        self._kinds: set[KindLike] = set()
        self._unstarted: set[str] = set()
        self._counts: Counter[str] = Counter()

    def next_stem(self, kind: KindLike, digest: str, key: str | None) -> str:
        """The stem for `CallNames.plain`. A child keeps the name that its kind had at the spawn."""
        hosted = lifecycle_of(self._client).lives.kinds
        cls = hosted.get(kind, kind) if isinstance(kind, str) else kind
        stems = [f"{label_of(kind_name(each))}-" for each in (kind, cls, *former_names(cls))]
        names = {s + (key or f"{digest}.{self._counts[s + digest] + 1}"): s for s in stems}
        # A restore rewinds the records, and a fork has only the records.
        records = self._journal.stored.get(RECORDS, ())
        spawned = runtime_of(self._control.document).get(CHILDREN, ())
        found = {name: stem for name, stem in names.items() if name in records}
        found |= {id_: s for name, s in names.items() if (id_ := self._id_of(name)) in spawned}
        # Equal tasks under several names are matched in the order of their spawns.
        order = chain(records, spawned) if not key and len({*found.values()}) > 1 else found
        stem = next((found[each] for each in order if each in found), stems[0])
        if key is None:
            self._counts[stem + digest] += 1
        return stem

    def _id_of(self, name: str) -> str:
        return prefixed_id("", f"{self._replay.session.agent_id}/{self._journal.turn}/{name}")

    async def spawn(self, site: CallSite, name: str, kind: KindLike, task: Any, labels: Any) -> str:
        """See ``ctx.spawn``. A restored turn gets the same id, and so no second child."""
        replay, journal = self._replay, self._journal
        replay.records += 1
        if kind not in self._kinds:  # another node may host it
            self._kinds.add(kind)
            named = GenericAlias(tuple, tuple(getattr(kind, "types", ())))
            self._types = self._types.including(named)
        replay.unused.reach(name)
        if (recorded := journal.record(name)) is not None:
            return str(recorded)
        if replay.mode is not Mode.RUNNING:
            if replay.is_clean_up(site._replace(catches_cancelled=False)):
                advice = (
                    "a clean-up spawns no children; use ctx.run(), if need be with ctx.hw.start"
                )
                replay.stop(ConfigError(f"{site.where}: {advice}"))
            await replay.cancel(name)
        await replay.admit(name, site)
        replay.check_limit(site)
        child = self._id_of(name)
        stored = Stored(self._types.store(task, ("task",))[0])
        record = StartRecord(kind_name(kind), as_labels(labels), topic=USUAL_TOPIC)

        def start(_: object, state: Any) -> None:
            # Not compared as in `state.spawn`: the id has the task's digest, or a key that says
            # that the task may change.
            if child not in runtime_of(state._recorder.document).get(CHILDREN, ()):
                add_child(state._recorder, child, record, stored, state_version_of(kind))

        journal.put_record(name, child)
        journal.edit(start)
        self._unstarted.add(child)
        return child

    async def gather(
        self, site: CallSite, name: str, children: list[str], timeout: Any, cancel_rest: bool
    ) -> list[Any]:
        """See ``ctx.gather``."""
        if "over" not in (record := await self._waits.open(name, site, timeout)):
            late = self._journal.get(LATE_IN.of(name))
            late = late or await self._collect(site, name, children, record)
            if late and cancel_rest:
                late = await self._cancel(name, late)
            record = self._waits.close(name, late)
        late_ones, types = set(record["over"]), self._types.strict()
        try:
            found = ((None, _LATE) if c in late_ones else self._outcome(c) for c in children)
            return [
                types.load(value) if error is None else _failed(child, error)
                for child, (value, error) in zip(children, found, strict=True)
            ]
        except CodeMismatch as problem:
            self._replay.stop(CodeMismatch(f"{site.where}: {problem}; name it in types="))

    def _outcome(self, child: str) -> Any:
        return self._journal.get(OUTCOME_OF.of(child))

    async def _collect(
        self, site: CallSite, name: str, children: list[str], record: dict[str, Any]
    ) -> list[str]:
        """Wait for the outcomes. Returns the children that are too late."""
        replay, is_due = self._replay, self._waits.is_due(record)
        if is_due:
            await replay.blocking(self._control.sync_inbox)
        self.take_reports()
        runtime = runtime_of(self._control.document)
        coming = {*runtime.get(AWAITED, ()), *(self._unstarted - runtime.get(CHILDREN, {}).keys())}
        missing = [each for each in dict.fromkeys(children) if self._outcome(each) is None]
        own = [each for each in missing if each in coming]
        others = await self._read([each for each in missing if each not in coming])
        if (own or others) and not is_due:
            times = [record["until"], self._next_poll_at(name) if others else None]
            until = min(filter(None, times), default=None)
            replay.stop(Suspension(site.where, (USUAL_TOPIC,), until, reports=len(own)))
        return own + others

    def _next_poll_at(self, name: str) -> int:
        """The original's children do not report to a fork. It polls them after a tenth of the time
        that it has waited, so that it can sleep during a long wait.
        """
        now_ms, note = self._control.now_ms(), POLLS_IN.of(name)
        self._journal.put(note, began := self._journal.get(note, [now_ms]))
        return now_ms + min(max(_SHORTEST_POLL_MS, int(now_ms - began[0]) // 10), _LONGEST_POLL_MS)

    async def _cancel(self, name: str, late: list[str]) -> list[str]:
        """Returns the children that are still late: one may finish before its cancellation."""
        replay = self._replay
        self._journal.put(LATE_IN.of(name), late)  # its change also starts the new children
        await replay.blocking(partial(replay.writer.write, self._journal.write, EVENTUAL))
        spawned = runtime_of(self._control.document).get(CHILDREN, ())
        if own := [each for each in late if each in spawned]:  # a fork's are the original's
            cancel = partial(self._client._cancel, own, _LATE, True, CLAIM_TIMEOUT, True)
            cancelled = set(await replay.blocking(cancel))
            await self._read([each for each in own if each not in cancelled])
        return [each for each in late if self._outcome(each) is None]

    async def cancel_for_stop(self) -> None:
        """Cancel the unfinished children that were spawned since the turn's last input."""
        records, opening = self._journal.stored[RECORDS], self._journal.get(OPENING, "")
        names = takewhile(lambda name: not name.startswith(opening), reversed(records))
        awaited = runtime_of(self._control.document).get(AWAITED, ())
        if own := [c for c in map(records.get, names) if isinstance(c, str) and c in awaited]:
            reason = "its parent's turn was stopped"
            await self._replay.blocking(
                partial(self._client._cancel, own, reason, True, CLAIM_TIMEOUT, True)
            )

    async def _read(self, children: list[str]) -> list[str]:
        """Read the outcomes of agents whose reports will not come. Returns the unfinished ones."""
        if not children:
            return []
        recovery = self._control.recovery
        for found in await self._replay.blocking(lambda: list(look_many(recovery, children))):
            if isinstance(found, Failed):
                self._replay.stop(found.error)
            ended = outcome_of(found.agent.document)
            if outcome := ended if found.head.exists else (None, "it was deleted"):
                self._journal.put(OUTCOME_OF.of(found.agent_id), list(outcome[:2]))
        return [each for each in children if self._outcome(each) is None]

    def take_reports(self, *, keep: bool = True) -> int:
        """Take all reports, so that none stays in the inbox. Returns their number."""
        if not runtime_of(self._control.document).get(AWAITED):
            return 0
        for message in (reports := list(self._journal.unread([USUAL_TOPIC]))):
            self._journal.take(message)
            if keep and (message.key or "").startswith(report_key(message.sender)):
                report = unpack(message.payload)
                self._journal.put(OUTCOME_OF.of(message.sender), [report["value"], report["error"]])
        return len(reports)

    def keep_waiting(self) -> Suspension | None:
        """The stored wait, if new reports cannot end it. A replay for each would be quadratic."""
        stored, wait = self._journal.stored, wait_of(self._control.document)
        if wait is None or REPORTS not in stored or self._waits.is_due({"until": wait.due_at}):
            return None
        if not 0 < (left := stored[REPORTS] - self.take_reports()) < stored[REPORTS]:
            return None
        return Suspension(stored[WAITS_AT], (USUAL_TOPIC,), wait.due_at, reports=left)


def _failed(child: str, reason: str) -> Failed:
    return FailedChild(agent_id=child, error=AgentFailed(child, reason))

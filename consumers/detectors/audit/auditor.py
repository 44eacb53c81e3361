"""Audits the agents' states continuously, on its own thread: STATE_CORRUPTION and
DATA_INCONSISTENCY.

Each round takes up to 500 agents of one partition. It verifies their snapshots, replays their
events and compares the results, checks their changes of status, and verifies some copies on nodes.
Rounds of agents that have changed use at most 5 % of a core, and a sweep over all agents 1 %: each
round is followed by a pause in proportion to its CPU time. New snapshots are checked at once
(:mod:`.new_snapshots`), and the sweep skips what has just passed (:mod:`.verified`). Suspect agents
are checked again before a failure is reported. A late sweep uses up to a fifth of a core. The sweep
also checks what is derived from the log (:mod:`.derived`). Small partitions take their rounds of
changes together (:mod:`.shared_rounds`).
"""

from __future__ import annotations

import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import filterfalse, takewhile

from headwater.concurrency.clock import wall_ms
from headwater.concurrency.loops import LoopThreads, Restart
from headwater.config import Config
from headwater.diagnostics.text import Content, Throttle
from headwater.errors import (
    AgentNotFound,
    CorruptData,
    HeadwaterError,
    RetryableError,
    TerminalError,
    UndecodableRecord,
)
from headwater.fleet.clients import FleetProducer
from headwater.fleet.commands import CommandClient
from headwater.fleet.components import agent_component, events_component
from headwater.fleet.records import FailureEvent, FailureType, Route
from headwater.kafka.consume.offset_survey import OffsetSurvey
from headwater.kafka.consume.prefetch import prefetching
from headwater.kafka.consume.reader import LogEndsEarlier
from headwater.kafka.consume.shared_consumer import SharedConsumer
from headwater.kafka.health.memory import trim_heap
from headwater.log.snapshots.encoding import Pointer
from headwater.log.snapshots.integrity import PROOF_ERRORS, prove_chain
from headwater.recovery import Failed
from headwater.recovery.bulk import owned_heads
from headwater.recovery.replay import ReplayStep, strict_snapshots
from headwater.recovery.verify import Verified, is_undecided, verify

from ..data_inconsistency import (
    AuditScope,
    CopyVerdict,
    CopyVerifier,
    copy_differs,
    is_comparison,
    snapshots_differ,
)
from ..detector import Finding, Topic, topic_of
from ..state_corruption import (
    TransitionHistory,
    corrupt_state,
    undeclared_transition,
    validate_snapshot,
)
from .derived import DERIVED_CHECKS, DerivedAudit
from .index_cursors import IndexCursors, SweepPosition
from .new_snapshots import NewSnapshotChecker
from .replay import ReplayResult, replay
from .saved_sweeps import load_sweeps
from .shared_rounds import AuditRecovery, fetch_changes
from .verified import LOOK_S, VerifiedAgents

log = logging.getLogger("headwater.detectors")

FIRST = timedelta(seconds=10)
"""The time between the start and the first round."""

_REST_TIMES, _SWEEP_REST_TIMES, _LATE_REST_TIMES = 20, 100, 4
_LEAST_REST_S = 1.0
_SHARED_TURNS = 16
_SUSPECT_S = 60.0
_POLL_S = 0.2
# A log that ends early for so long has lost records; before, its leader may be a replaced one.
_SHORT_S = 60.0
_REPORT_S = 600.0
_BATCHES = "index batches"
_CHECKS = "log", "snapshots", "transitions", *DERIVED_CHECKS
"""The values of ``check`` in the context of a corruption."""
# A round needs a few records from the middle of a partition; reading far ahead only takes memory.
_SHORT_SCANS = {"queued.min.messages": 1000, "fetch.message.max.bytes": 256 << 10}
# It needs hundreds of pages, each of which would otherwise take a round trip.
_MANY_POINTS = {"fetch.message.max.bytes": 64 << 10}


class StateAuditor:
    """The thread and its findings. ``scope`` may be replaced at any time."""

    def __init__(
        self,
        config: Config,
        agents_partitions: int,
        route: Callable[[str], Route | None],
        first: timedelta = FIRST,
        *,
        sender: FleetProducer | None = None,
        via: SharedConsumer | None = None,
    ) -> None:
        self._connect = partial(CommandClient, config, f"detector:{config.node_id}", sender, via)
        self.scope = AuditScope()
        self.transitions = TransitionHistory()
        self._verified: Counter[str] = Counter()
        self._log_due = Throttle(_REPORT_S)
        self._first_s = first.total_seconds()
        self._route = route
        self._recovery = AuditRecovery(config, agents_partitions)
        self._recovery.scans.tune(_SHORT_SCANS)
        self._recovery.points.tune(_MANY_POINTS)
        self._loops = LoopThreads()
        self._stop = self._loops.stopping
        self._found: dict[Topic, Finding] = {}
        # The ids of failures that a check found to be over. Not times: clocks differ, and are set.
        self._over: dict[Topic, set[str]] = {}
        self._suspects: dict[str, float] = {}
        self._doubted: dict[Topic, float] = {}
        self._short_since: dict[int, float] = {}
        self._cursors = IndexCursors(self._recovery)
        self._survey = OffsetSurvey(config)
        self._passed = VerifiedAgents(self._survey, self._recovery.scans)
        self._turns: deque[tuple[int, list[str]]] = deque()
        """Rounds of changes whose copies have yet to be compared: the partition and the agents."""
        self._rested_s = 0.0
        self._look_s = 0.0
        self._mine: frozenset[int] = frozenset()
        self._resumed: frozenset[int] = frozenset()
        self.derived = DerivedAudit(self._recovery, route, self._report, self._end)
        self._sweeps: dict[int, SweepPosition] = {}
        self._held_back: dict[int, SweepPosition] = {}

    @property
    def sweeps(self) -> dict[int, SweepPosition]:
        """By partition, how far its last full sweep has come. Any thread may ask."""
        return {n: each for n, each in self._sweeps.items() if n in self.scope.partitions}

    def start(self) -> None:
        """Start the thread."""
        self._loops.start("auditor", lambda _: self._run(), Restart())

    def close(self) -> None:
        """Stop the thread."""
        self._loops.stop(None)
        self._passed.close()
        self._recovery.close()

    def findings(self, of: FailureType) -> list[Finding]:
        """The present findings of one type."""
        return [finding for finding in tuple(self._found.values()) if finding.type is of]

    def is_correct(self, event: FailureEvent) -> bool:
        """Whether a later check has found that a failure is over."""
        return event.failure_id in self._over.get(topic_of(event), ())

    def _run(self) -> None:
        fresh, control = NewSnapshotChecker(self._recovery), None
        next_s = sweep_s = sample_s = time.monotonic() + self._first_s
        again_s = derived_s = 0.0
        try:
            while not self._stop.is_set():
                try:
                    if control is None:
                        control = self._connect()
                        verifier = CopyVerifier(self._recovery, control, self._route)
                    self._follow(fresh)
                    for agent_id, snapshot, why in fresh.read(_POLL_S):
                        log.warning("snapshot %s is damaged: %s", snapshot, Content(why))
                        self._suspects[agent_id] = time.monotonic() + _SUSPECT_S
                        again_s = 0.0
                    if time.monotonic() >= again_s:
                        again_s = _throttled(self._recheck, verifier)
                    if time.monotonic() >= sweep_s:
                        rest = _LATE_REST_TIMES if self._cursors.is_late else _SWEEP_REST_TIMES
                        sweep_s = _throttled(self._sweep, verifier, rest)
                    if time.monotonic() >= next_s:
                        next_s = self._take_turn(verifier)
                    if time.monotonic() >= derived_s:
                        derived_s = _throttled(self.derived.recheck, self.scope)
                    if time.monotonic() >= sample_s:
                        used = set(filterfalse(self._passed.is_unused, self._resumed))
                        sample_s = _throttled(self.derived.sample, used, _SWEEP_REST_TIMES)
                except RetryableError as error:
                    log.info("verifying agents failed, retrying: %s", error)
                    self._stop.wait(1.0)
                except Exception:
                    log.exception("verifying agents failed unexpectedly, retrying")
                    self._stop.wait(_LEAST_REST_S * _REST_TIMES)
        finally:
            fresh.close()
            if control is not None:
                control.close()

    def _follow(self, fresh: NewSnapshotChecker) -> None:
        mine = self.scope.partitions
        if mine != self._mine:
            # Another instance may have found other partitions correct; open failures are rechecked.
            self._mine, self._found, self._over = mine, {}, {}
            self._doubted.clear()
            self._turns.clear()
            self._resumed &= mine
            self._sweeps = {n: each for n, each in self._sweeps.items() if n in mine}
            self._held_back = {n: each for n, each in self._held_back.items() if n in mine}
            self._cursors.resume(self._resumed, {})
        fresh.follow(mine)
        self._cursors.expect_changes(fresh.grown)
        fresh.grown.clear()

    def _take_turn(self, verifier: CopyVerifier) -> float:
        """As `_throttled`, but rounds that were taken together also share their pauses."""
        took_s, least_s = _timed(self._audit_changed, verifier)
        now_s = time.monotonic()
        self._rested_s = max(self._rested_s, now_s) + _REST_TIMES * took_s
        return now_s + least_s if self._turns else max(now_s + least_s, self._rested_s)

    def _audit_changed(self, verifier: CopyVerifier) -> None:
        """Copies are compared in each partition's own turn: that waits for nodes, and needs events
        that are newer than the prefetched ones.
        """
        if not self._turns and (partitions := self.scope.partitions):
            self._verify_changed(partitions)
        if self._turns:
            self._compare_copies(*self._turns.popleft(), verifier)

    def _verify_changed(self, partitions: frozenset[int]) -> None:
        turns = self._cursors.next_turns(partitions)[:_SHARED_TURNS]
        small = list(takewhile(self._passed.is_small, turns))
        with self._prefetching(self._cursors.changed_from(small)) as left:
            for _ in list(takewhile(lambda each: each not in left, small)) or turns[:1]:
                self._turns.append(self._round_of_changes(partitions))

    def _round_of_changes(self, partitions: frozenset[int]) -> tuple[int, list[str]]:
        try:
            number, ids = self._cursors.next_changed(partitions)
        except CorruptData:
            self._cursors.sweep_first([self._cursors.portion.number])  # which reports it
            raise
        self._passed.of(number).difference_update(ids)
        if (portion := self._cursors.portion).has_strays or portion.doubtful:
            with _apart(events_component(number)):
                self.derived.check(portion, self.scope, is_last=False)
        if portion.has_strays:
            self._cursors.sweep_first([number])
        self._round(number, ids)
        return number, ids

    def _sweep(self, verifier: CopyVerifier) -> None:
        """Also takes agents with open failures, which would otherwise wait for a whole sweep."""
        if not (partitions := self.scope.partitions):
            return
        if new := partitions - self._resumed:
            self._resume(new)
        if (now_s := time.monotonic()) >= self._look_s:
            self._look_s = now_s + min(LOOK_S, len(partitions) * _LEAST_REST_S)
            self._look(partitions, now_s)
        if has_failures := bool(self.scope.open or self._found):
            self._cursors.sweep_again(partitions)
        if not (ready := set(filterfalse(self.derived.awaits_repair, partitions))):
            return
        number, ids = self._next_of_all(ready)
        if has_failures:
            self._passed.of(number).clear()
        reported = self.scope.agents_with(FailureType.STATE_CORRUPTION, snapshots=False)
        here = {each for each in reported if self._recovery.partition_of(each) == number}
        sweep = self._cursors.sweeps[number]
        try:
            ids = sorted({*ids, *here})
            try:
                self._round_of_sweep(sweep, ids)
            finally:
                self._compare_copies(number, ids or self._remembered(number), verifier)
        except Exception:
            self._cursors.repeat()
            raise
        if sweep.is_full:
            self._held_back[number] = sweep
        # A successor has to find an unconfirmed problem again.
        if number in self._held_back and not self.derived.is_confirming(number):
            self._sweeps = self._sweeps | {number: self._held_back.pop(number)}

    def _round_of_sweep(self, sweep: SweepPosition, ids: list[str]) -> None:
        portion = self._cursors.portion
        is_newest = ids and sweep.is_over and self._passed.is_small(portion.number)
        with self._prefetching({portion.number: portion.start} if is_newest else {}):
            try:
                if sweep.is_full and portion.end:
                    self.derived.check(portion, self.scope, is_last=sweep.is_over)
            finally:
                self._round(portion.number, ids)

    @contextmanager
    def _prefetching(self, cursors: dict[int, int]) -> Iterator[set[int]]:
        """See :func:`fetch_changes`. Yields the partitions that were left out."""
        with prefetching() as prefetch:
            if left := set(cursors):
                with suppress(HeadwaterError):  # or one partition could hold up all others
                    left -= fetch_changes(prefetch, self._recovery, self._survey, cursors)
            yield left
            has_fetched = bool(prefetch.spans)
        if has_fetched:
            trim_heap()

    def _resume(self, new: frozenset[int]) -> None:
        self._sweeps = dict.fromkeys(new, SweepPosition(covered_at=wall_ms())) | self._sweeps
        try:
            saved = load_sweeps(self._recovery.config, new)
        except TerminalError as error:
            log.warning("the audit begins new sweeps: %s", error)
            saved = {}
        self._cursors.resume(self._resumed, saved)
        self._resumed, self._sweeps = self._resumed | new, self._sweeps | saved

    def _next_of_all(self, partitions: set[int]) -> tuple[int, list[str]]:
        try:
            number, ids = self._cursors.next_of_all(partitions)
        except CorruptData as error:
            self._report(_broken_index(self._cursors.portion.number, str(error)))
            raise
        self._end(FailureType.STATE_CORRUPTION, events_component(number), _BATCHES)
        return number, ids

    def _look(self, partitions: frozenset[int], now_s: float) -> None:
        """Find the partitions that need further rounds."""
        passed, cursors = self._passed, self._cursors
        had_agents = set(filter(passed.of, partitions))
        doubted = passed.look(partitions, now_s, has_compactor=self.scope.has_compactor)
        cursors.sweep_first(doubted & had_agents)
        cursors.sweep_again(doubted)
        cursors.expect_changes(set(filterfalse(passed.is_unchanged, partitions)))
        cursors.pass_over(set(filter(passed.is_unused, partitions - had_agents)))

    def _round(self, number: int, ids: Sequence[str]) -> None:
        """The sweep returns to agents that have not passed, and to those on nodes that it does not
        remember.
        """
        passed = self._passed.of(number)
        try:
            if ids:
                self._verify(number, ids, passed)
        finally:
            is_forgotten = not self._passed.is_small(number) and self._has_hosted(ids)
            if is_forgotten or not passed.issuperset(ids):
                self._cursors.sweep_again([number])

    def _remembered(self, number: int) -> list[str]:
        """The agents of a small partition, if some are on nodes. Their copies are compared between
        two sweeps, too, without a read of the index.
        """
        if not self._has_hosted(passed := self._passed.of(number)):
            return []
        self._cursors.sweep_if_due(number)
        return sorted(passed)

    def _has_hosted(self, ids: Iterable[str]) -> bool:
        return any(route and route.needs_node for route in map(self._route, ids))

    def _compare_copies(self, number: int, ids: Sequence[str], verifier: CopyVerifier) -> None:
        if ids:
            self._report_copies(verifier.verify_next(number, ids, self.scope))

    def _verify(self, number: int, ids: Sequence[str], passed: set[str]) -> None:
        began_ms, replayed = wall_ms(), dict[str, ReplayResult]()
        if new := [each for each in ids if each not in passed]:
            wrong = self._wrong(number, new, replayed)
            self._suspects |= dict.fromkeys(wrong, time.monotonic() + _SUSPECT_S)
            self._check_transitions(number, new, replayed, began_ms)
            passed.update(set(new).difference(wrong))
        if self._log_due.allow() is not None:
            counts, self._verified = self._verified, Counter()
            log.info(
                "audit: %d agents verified, %d events replayed, %d could not be",
                counts["agents"], counts["replayed"], counts["unreplayed"],
            )  # fmt: skip

    def _wrong(
        self, number: int, ids: Sequence[str], replayed: dict[str, ReplayResult]
    ) -> list[str]:
        """The agents that fail the verification. Adds verified agents to ``replayed``."""
        wrong, seen = [], {agent_id: ReplayResult() for agent_id in ids}

        def observe(step: ReplayStep) -> None:
            seen[(step.event.key() or b"").decode()].take(step)

        try:
            for each in verify(self._recovery, ids, on_step=observe):
                if isinstance(each, Verified) and each.ok:
                    replayed[each.agent_id] = seen[each.agent_id]
                    self._verified.update(
                        agents=1, replayed=each.replayed, unreplayed=each.unreplayed
                    )
                    self._mark_correct(each.agent_id, "snapshots")
                elif not _is_unknown(each):
                    wrong.append(each.agent_id)
            self._end(FailureType.STATE_CORRUPTION, events_component(number), "")
            self._short_since.pop(number, None)
        except LogEndsEarlier:
            self._recovery.doubt_leaders()
            self._short_since.setdefault(number, time.monotonic())
            if not self._stays_short(number):
                raise
            return list(ids)
        except CorruptData as error:
            self._report(_broken_log(number, str(error)))
        return wrong

    def _stays_short(self, partition: int) -> bool:
        since_s = self._short_since.get(partition)
        return since_s is not None and time.monotonic() - since_s >= _SHORT_S

    def _recheck(self, verifier: CopyVerifier) -> None:
        """Check suspect agents, and those with open failures."""
        scope, now_s = self.scope, time.monotonic()
        for event in scope.left:
            with _apart(event.component):
                self._check_owner(event)
        self._suspects = {a: s for a, s in self._suspects.items() if s > now_s}
        reported = scope.agents_with(snapshots=True)
        for agent_id in {*self._suspects, *reported}:
            if self._recovery.partition_of(agent_id) in scope.partitions:
                with _apart(agent_component(agent_id)):
                    self._judge(agent_id)
        self._doubted = {t: s for t, s in self._doubted.items() if s > now_s}
        ids = scope.agents_with(FailureType.DATA_INCONSISTENCY, snapshots=False)
        ids |= {component.partition(":")[2] for _, component, _ in self._doubted}
        for number, keys in self._recovery.by_partition(ids):
            if keys and number in scope.partitions:
                with _apart(events_component(number)):
                    self._report_copies(
                        verifier.verify(number, sorted(k.decode() for k in keys), scope)
                    )

    def _check_owner(self, event: FailureEvent) -> None:
        """Check whether a failed client still owns agents."""
        failed = bytes.fromhex(event.context["incarnation"])
        if not owned_heads(self._recovery, event.context["owned"], failed):
            self._over[topic_of(event)] = {event.failure_id}

    def _judge(self, agent_id: str) -> None:
        began_ms = wall_ms()
        why = self._unproved(agent_id)
        if why:
            self._report_corrupt(agent_id, why, began_ms)
            return
        (each,) = tuple(verify(self._recovery, [agent_id])) or (None,)
        if each is None or _is_unknown(each):
            return
        if isinstance(each, Failed):
            if is_undecided(each):
                raise each.error
            self._report_corrupt(agent_id, str(each.error), began_ms)
        elif each.ok:
            self._mark_correct(agent_id, "snapshots")
        elif each.has_damaged_snapshots:  # the index has moved on since the first read
            self._report_corrupt(agent_id, each.problems[0], began_ms)
        else:
            self._report(snapshots_differ(agent_id, each.version, each.problems, began_ms))

    def _report_corrupt(self, agent_id: str, why: str, at_ms: int) -> None:
        mark, kind = self._mark(agent_id), self._kind(agent_id)
        self._report(corrupt_state(agent_id, mark, why, at_ms, kind))

    def _unproved(self, agent_id: str) -> str:
        """Why an agent's snapshots do not prove its state; empty if they do."""
        partition, key = self._recovery.partition_of(agent_id), agent_id.encode()
        why = ""
        for _ in range(2):  # the index may have moved on between the two reads
            try:
                entry, _ = self._recovery.lookup(partition, key)
                if entry is None or not entry.snapshots:
                    return ""
                prove_chain(strict_snapshots(self._recovery, partition).read_chain(entry), entry)
                why = self._malformed(partition, entry.snapshots)
            except LogEndsEarlier as error:
                if not self._stays_short(partition):
                    raise
                why = str(error)
            except PROOF_ERRORS as error:
                why = str(error)
            if not why:
                return ""
        return why

    def _malformed(self, partition: int, pointers: Iterable[Pointer]) -> str:
        """What is wrong with a single record of a chain."""
        fetch = partial(self._recovery.fetch, partition)
        values = fetch([pointer.offset for pointer in pointers]).values()
        return next((why for value in values if (why := validate_snapshot(value, fetch))), "")

    def _mark(self, agent_id: str) -> tuple[str, ...]:
        """Identifies the chain that fails."""
        partition, entry = self._recovery.partition_of(agent_id), None
        with suppress(UndecodableRecord):
            entry, _ = self._recovery.lookup(partition, agent_id.encode())
        if entry is None or not entry.snapshots:
            return ()
        return str(entry.snapshots[0].offset), str(entry.snapshots[-1].offset)

    def _check_transitions(
        self, number: int, ids: Sequence[str], replayed: dict[str, ReplayResult], at_ms: int
    ) -> None:
        """Check changes of status against the transitions that were declared at their time.
        Replays the agents that ``replayed`` lacks.
        """
        reported = self.scope.agents_with(FailureType.STATE_CORRUPTION, snapshots=False)
        if not (reported or self.transitions.kinds):
            return
        kinds = self._kinds(number, ids)
        wanted = [a for a in ids if a in reported or kinds[a] in self.transitions.kinds]
        if others := {a: set[int]() for a in wanted if a not in replayed}:
            replayed |= replay(self._recovery, number, others)
        for agent_id in wanted:
            self._report_transitions(agent_id, kinds[agent_id], replayed[agent_id], at_ms)

    def _kinds(self, number: int, ids: Sequence[str]) -> dict[str, str]:
        """Finished and sleeping agents have no route; their life entries have the kind."""
        kinds = {agent_id: self._kind(agent_id) for agent_id in ids}
        if keys := [agent_id.encode() for agent_id, kind in kinds.items() if not kind]:
            index = self._recovery.index_of(number, keys, lives=True)
            kinds |= {key.decode(): index.life(key).kind for key in keys}
        return kinds

    def _report_transitions(
        self, agent_id: str, kind: str, found: ReplayResult, at_ms: int
    ) -> None:
        changes = (each for each in found.statuses if each.version > found.restored_at)
        wrong = [each for each in changes if self.transitions.forbids(kind, each)]
        if wrong:
            self._report(undeclared_transition(agent_id, wrong[-1], at_ms, kind))
        elif not found.error:
            self._mark_correct(agent_id, "transitions")

    def _kind(self, agent_id: str) -> str:
        route = self._route(agent_id)
        return "" if route is None else route.kind

    def _report_copies(self, verdicts: Iterable[CopyVerdict]) -> None:
        """Report copies that differ twice in a row."""
        now_s, at_ms = time.monotonic(), wall_ms()
        for each in verdicts:
            topic = FailureType.DATA_INCONSISTENCY, agent_component(each.agent_id), each.subject
            if each.agrees or each.answer is None:
                self._doubted.pop(topic, None)
                self._mark_correct(each.agent_id, each.subject)
            elif topic in self._doubted or topic in self._found:
                self._report(copy_differs(each.answer, each.hashes, at_ms))
            else:
                self._doubted[topic] = now_s + _SUSPECT_S

    def _report(self, finding: Finding) -> None:
        before = self._found.get(finding.topic)
        if before is not None and before.failure_id == finding.failure_id:
            finding = replace(finding, first_symptom_at=before.first_symptom_at)
        self._found[finding.topic] = finding
        self._over.pop(finding.topic, None)

    def _mark_correct(self, agent_id: str, subject: str) -> None:
        for of in (FailureType.STATE_CORRUPTION, FailureType.DATA_INCONSISTENCY):
            self._end(of, agent_component(agent_id), subject)

    def _end(self, of: FailureType, component: str, subject: str) -> None:
        topic = of, component, subject
        ids = {event.failure_id for event in self.scope.open if topic_of(event) == topic}
        if (found := self._found.pop(topic, None)) is not None:
            ids.add(found.failure_id)
        if ids:
            self._over[topic] = ids


@contextmanager
def _apart(component: str) -> Iterator[None]:
    """An error in the check of one component does not keep the others from being checked."""
    try:
        yield
    except HeadwaterError as error:
        log.info("%s is audited later: %s", component, error)


def _throttled[T](work: Callable[[T], None], argument: T, rest_times: int = _REST_TIMES) -> float:
    """Run a task, and return when the next one may start to keep the share of CPU time."""
    took_s, least_s = _timed(work, argument)
    return time.monotonic() + max(least_s, rest_times * took_s)


def _timed[T](work: Callable[[T], None], argument: T) -> tuple[float, float]:
    """Run a task, and return its CPU time and the shortest pause after it."""
    began_s, least_s = time.thread_time(), _LEAST_REST_S
    try:
        work(argument)
    except RetryableError as error:
        log.info("verifying agents failed, retrying: %s", error)
    except Exception:
        log.exception("verifying agents failed unexpectedly, retrying")
        least_s = _LEAST_REST_S * _REST_TIMES
    return time.thread_time() - began_s, least_s


def _is_unknown(each: Verified | Failed) -> bool:
    return isinstance(each, Failed) and isinstance(each.error, AgentNotFound)


def _broken_log(partition: int, why: str) -> Finding:
    return Finding(
        type=FailureType.STATE_CORRUPTION,
        component=events_component(partition),
        mark=(why,),
        description=f"partition {partition} of the events has damaged records: {why}",
        first_symptom_at=wall_ms(),
        context={"check": "log", "partition": partition, "problem": why},
    )


def _broken_index(partition: int, why: str) -> Finding:
    said = f"partition {partition} of the index has damaged records: {why}"
    return replace(_broken_log(partition, why), subject=_BATCHES, description=said)


class AuditDetector:
    """The auditor's findings of one type, as a detector."""

    def __init__(self, of: FailureType, auditor: StateAuditor) -> None:
        self.type = of
        self._auditor = auditor

    def findings(self, now_s: float) -> list[Finding]:
        """The present findings."""
        return self._auditor.findings(self.type)

    def is_own(self, event: FailureEvent) -> bool:
        """Whether it comes from one of the audit's checks."""
        if self.type is FailureType.DATA_INCONSISTENCY:
            return is_comparison(event)
        return event.context.get("check") in _CHECKS

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a failure has ended: a later check found the state correct."""
        return "the state is correct again" if self._auditor.is_correct(event) else ""

"""Audits the agents' states continuously, on its own thread: STATE_CORRUPTION and
DATA_INCONSISTENCY.

A *round* takes up to 500 agents of one partition. It verifies their snapshots, replays their events
and compares the results, checks their changes of status, and verifies some *copies*: the states
that nodes hold in memory, as owners or replicas. The *scope* has this instance's partitions and the
open failures.

The thread alternates between these tasks:

- New snapshots are checked as they are written (:mod:`.new_snapshots`).
- *Rounds of changes* take the agents that have changed recently, with at most 5 % of a core. Small
  partitions share the requests of these rounds (:mod:`.shared_rounds`).
- The *sweep* takes all agents, with 1 % of a core, or up to 20 % when it is late. It skips agents
  that have just passed (:mod:`.verified`), and also checks what is derived from the log
  (:mod:`.derived`).
- An agent that fails verification becomes a *suspect*. It is checked again before a failure is
  reported, and then until that failure has ended.

To keep to its share, a task pauses after each run in proportion to the CPU time that it used.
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
from itertools import takewhile
from typing import NamedTuple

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
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS, verify_chain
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
from ..detector import DedupKey, Finding, dedup_key
from ..state_corruption import (
    TransitionHistory,
    corrupt_state,
    undeclared_transition,
    validate_snapshot,
)
from .derived import DERIVED_CHECKS, DerivedAudit
from .index_cursors import AuditRound, IndexCursors, SweepPosition
from .new_snapshots import NewSnapshotChecker
from .replay import ReplayResult, replay
from .saved_sweeps import load_sweeps
from .shared_rounds import AuditRecovery, fetch_changes
from .verified import OFFSET_CHECK_S, VerifiedAgents

log = logging.getLogger("headwater.detectors")

AUDIT_AFTER = timedelta(seconds=10)
"""The time between the start and the first round."""

# A task rests for this multiple of the CPU time that it used: 20 keeps it within 5 % of a core.
_REST_TIMES = 20
_SWEEP_REST_TIMES = 100
_LATE_SWEEP_REST_TIMES = 4
_LEAST_REST_S = 1.0

_MOST_SHARED_ROUNDS = 16
_SUSPECT_S = 60.0
"""For how long a suspect agent or copy is checked again."""
_POLL_S = 0.2
_SHORT_LOG_S = 60.0
"""A log that ends too early for this long has lost records. Until then, the broker that answers may
be a former leader.
"""
_LOG_COUNTS_S = 600.0
_INDEX_BATCHES = "index batches"
"""The subject of the failure of an index partition whose record batches are damaged."""
_CHECKS = "log", "snapshots", "transitions", *DERIVED_CHECKS
"""The values of ``check`` in the context of a corruption."""
# A round needs a few records from the middle of a partition; reading far ahead only takes memory.
_SHORT_SCANS = {"queued.min.messages": 1000, "fetch.message.max.bytes": 256 << 10}
# A round needs hundreds of index pages, each of which would otherwise take a round trip.
_MANY_POINTS = {"fetch.message.max.bytes": 64 << 10}


class StateAuditor:
    """The audit's thread and its findings. Other threads may replace ``scope`` at any time."""

    def __init__(
        self,
        config: Config,
        agents_partitions: int,
        route: Callable[[str], Route | None],
        audit_after: timedelta = AUDIT_AFTER,
        *,
        sender: FleetProducer | None = None,
        via: SharedConsumer | None = None,
    ) -> None:
        self._connect = partial(CommandClient, config, f"detector:{config.node_id}", sender, via)
        self.scope = AuditScope()
        self.transitions = TransitionHistory()
        self._counts: Counter[str] = Counter()
        """The agents and events that were verified since these counts were last logged."""
        self._log_throttle = Throttle(_LOG_COUNTS_S)
        self._audit_after_s = audit_after.total_seconds()
        self._route = route
        self._recovery = AuditRecovery(config, agents_partitions)
        self._recovery.scans.tune(_SHORT_SCANS)
        self._recovery.points.tune(_MANY_POINTS)
        self._loops = LoopThreads()
        self._stop = self._loops.stopping

        self._findings: dict[DedupKey, Finding] = {}
        self._ended_ids: dict[DedupKey, set[str]] = {}
        """The ids of failures that a check found to be over. The time of that check would not do,
        because the clocks of detectors differ and can be set.
        """
        self._suspects: dict[str, float] = {}
        """By agent id: until when the agent is checked again."""
        self._suspect_copies: dict[DedupKey, float] = {}
        """The same for the copies on nodes that have differed from the log once."""
        self._short_since_s: dict[int, float] = {}
        """By partition: since when its reads have raised `LogEndsEarlier`."""

        self._cursors = IndexCursors(self._recovery)
        self._survey = OffsetSurvey(config)
        self._passed = VerifiedAgents(self._survey, self._recovery.scans)
        self._uncompared: deque[AuditRound] = deque()
        """Rounds of changes whose copies on nodes have yet to be compared."""
        self._changes_rested_s = 0.0
        """When the rounds of changes will have rested for all the CPU time that they have used."""
        self._offset_check_due_s = 0.0
        self.derived = DerivedAudit(self._recovery, route, self._report, self._end)

        self._partitions: frozenset[int] = frozenset()
        """The partitions of the scope, as this thread has last seen them."""
        self._resumed: frozenset[int] = frozenset()
        """The partitions whose saved sweep positions have been loaded."""
        self._sweeps: dict[int, SweepPosition] = {}
        """The positions to save. Replaced as a whole, since another thread reads it."""
        self._withheld_sweeps: dict[int, SweepPosition] = {}
        """Newer positions, which are not saved while a problem of their partition is unconfirmed: a
        successor has to find that problem again.
        """

    @property
    def sweeps(self) -> dict[int, SweepPosition]:
        """By partition, how far its last full sweep has come. Any thread may read this."""
        return _only(self._sweeps, self.scope.partitions)

    def start(self) -> None:
        """Start the thread."""
        self._loops.start("auditor", lambda _: self._run(), Restart())

    def close(self) -> None:
        """Stop the thread."""
        self._loops.stop(None)
        self._passed.close()
        self._recovery.close()

    def findings(self, failure_type: FailureType) -> list[Finding]:
        """The present findings of one type."""
        findings = tuple(self._findings.values())
        return [finding for finding in findings if finding.type is failure_type]

    def is_over(self, event: FailureEvent) -> bool:
        """Whether a later check has found that a failure is over."""
        return event.failure_id in self._ended_ids.get(dedup_key(event), ())

    # -- the thread

    def _run(self) -> None:
        new_snapshots = NewSnapshotChecker(self._recovery)
        commands = None
        changes_due_s = sweep_due_s = sample_due_s = time.monotonic() + self._audit_after_s
        recheck_due_s = derived_due_s = 0.0
        try:
            while not self._stop.is_set():
                try:
                    if commands is None:
                        commands = self._connect()
                        verifier = CopyVerifier(self._recovery, commands, self._route)
                    self._apply_rebalance()
                    if self._suspect_new_snapshots(new_snapshots):
                        recheck_due_s = 0.0
                    if time.monotonic() >= recheck_due_s:
                        recheck_due_s = _throttled(self._recheck, verifier)
                    if time.monotonic() >= sweep_due_s:
                        sweep_due_s = _throttled(self._sweep, verifier, self._sweep_rest_times())
                    if time.monotonic() >= changes_due_s:
                        changes_due_s = self._audit_changed_throttled(verifier)
                    if time.monotonic() >= derived_due_s:
                        derived_due_s = _throttled(self.derived.recheck, self.scope)
                    if time.monotonic() >= sample_due_s:
                        used = {p for p in self._resumed if not self._passed.is_unused(p)}
                        sample_due_s = _throttled(self.derived.sample, used, _SWEEP_REST_TIMES)
                except RetryableError as error:
                    log.info("verifying agents failed, retrying: %s", error)
                    self._stop.wait(1.0)
                except Exception:
                    log.exception("verifying agents failed unexpectedly, retrying")
                    self._stop.wait(_LEAST_REST_S * _REST_TIMES)
        finally:
            new_snapshots.close()
            if commands is not None:
                commands.close()

    def _sweep_rest_times(self) -> int:
        return _LATE_SWEEP_REST_TIMES if self._cursors.is_late else _SWEEP_REST_TIMES

    def _apply_rebalance(self) -> None:
        """If the scope has other partitions than before, drop what may be out of date."""
        partitions = self.scope.partitions
        if partitions == self._partitions:
            return
        self._partitions = partitions
        # Another instance may have found a partition correct meanwhile. Nothing is lost, because
        # open failures are rechecked.
        self._findings = {}
        self._ended_ids = {}
        self._suspect_copies.clear()
        self._uncompared.clear()
        self._resumed &= partitions
        self._sweeps = _only(self._sweeps, partitions)
        self._withheld_sweeps = _only(self._withheld_sweeps, partitions)
        self._cursors.resume(kept=self._resumed, saved={})

    def _suspect_new_snapshots(self, new_snapshots: NewSnapshotChecker) -> bool:
        """Wait briefly for new snapshots, and check them. Returns whether any was damaged."""
        new_snapshots.follow(self._partitions)
        self._cursors.expect_changes(new_snapshots.grown)
        new_snapshots.grown.clear()
        damaged = new_snapshots.read(_POLL_S)
        for snapshot in damaged:
            log.warning("snapshot %s is damaged: %s", snapshot.key, Content(snapshot.problem))
            self._suspects[snapshot.agent_id] = time.monotonic() + _SUSPECT_S
        return bool(damaged)

    # -- rounds of changes

    def _audit_changed_throttled(self, verifier: CopyVerifier) -> float:
        """Run :meth:`_audit_changed`, and return when it may run again. Unlike with `_throttled`,
        rounds that were taken together share one rest, during which their copies are compared.
        """
        cost = _timed(self._audit_changed, verifier)
        now_s = time.monotonic()
        self._changes_rested_s = max(self._changes_rested_s, now_s) + _REST_TIMES * cost.cpu_s
        earliest_s = now_s + cost.least_rest_s
        if self._uncompared:
            return earliest_s
        return max(earliest_s, self._changes_rested_s)

    def _audit_changed(self, verifier: CopyVerifier) -> None:
        """Compare the copies of one round of changes, after taking new rounds if none is left.

        Rounds are verified together, but their copies are compared one round at a time: comparing
        waits for nodes, and needs events that are newer than the prefetched ones.
        """
        partitions = self.scope.partitions
        if partitions and not self._uncompared:
            self._verify_changed(partitions)
        if self._uncompared:
            partition, ids = self._uncompared.popleft()
            self._compare_copies(partition, ids, verifier)

    def _verify_changed(self, partitions: frozenset[int]) -> None:
        """Take the next round of changes, or several if their records can be fetched together."""
        upcoming = self._cursors.upcoming_changed(partitions)[:_MOST_SHARED_ROUNDS]
        small = list(takewhile(self._passed.is_small, upcoming))
        with self._prefetching(self._cursors.changed_from(small)) as left_out:
            shared = list(takewhile(lambda partition: partition not in left_out, small))
            for _ in range(max(1, len(shared))):
                self._uncompared.append(self._round_of_changes(partitions))

    def _round_of_changes(self, partitions: frozenset[int]) -> AuditRound:
        try:
            partition, ids = self._cursors.next_changed(partitions)
        except CorruptData:
            self._cursors.sweep_first([self._cursors.portion.partition])  # the sweep reports it
            raise
        self._passed.agents(partition).difference_update(ids)
        portion = self._cursors.portion
        # These index records belong to no commit of the compactor, or have damaged or removed life
        # entries. They are checked now, without waiting for the sweep.
        if portion.has_strays or portion.doubtful:
            with _isolating_errors(events_component(partition)):
                self.derived.check(portion, self.scope, is_last=False)
        if portion.has_strays:
            self._cursors.sweep_first([partition])
        self._verify_round(partition, ids)
        return AuditRound(partition, ids)

    @contextmanager
    def _prefetching(self, cursors: dict[int, int]) -> Iterator[set[int]]:
        """Serve the reads of the block from what :func:`fetch_changes` fetches for these
        partitions. Yields the partitions that it left out, which are read from the brokers.
        """
        with prefetching() as prefetch:
            left_out = set(cursors)
            if cursors:
                with suppress(HeadwaterError):  # or one partition could hold up all others
                    left_out -= fetch_changes(prefetch, self._recovery, self._survey, cursors)
            yield left_out
            has_fetched = bool(prefetch.spans)
        if has_fetched:
            trim_heap()  # or glibc keeps the memory of these reads

    # -- the sweep

    def _sweep(self, verifier: CopyVerifier) -> None:
        """Take the next round of the sweep."""
        partitions = self.scope.partitions
        if not partitions:
            return
        if new_partitions := partitions - self._resumed:
            self._resume_sweeps(new_partitions)
        self._check_offsets_if_due(partitions)
        # While there is a failure, no partition rests and no agent is skipped.
        has_failures = bool(self.scope.open_failures or self._findings)
        if has_failures:
            self._cursors.sweep_again(partitions)
        ready = {partition for partition in partitions if not self.derived.awaits_repair(partition)}
        if not ready:
            return

        partition, ids = self._next_of_sweep(ready)
        if has_failures:
            self._passed.agents(partition).clear()
        # Agents with open failures join each round, or they would wait for a whole sweep.
        ids = sorted({*ids, *self._corrupt_agents_in(partition)})
        sweep = self._cursors.sweeps[partition]
        try:
            try:
                self._round_of_sweep(sweep, ids)
            finally:
                self._compare_copies(partition, ids or self._passed_on_nodes(partition), verifier)
        except Exception:
            self._cursors.repeat()
            raise
        self._publish_position(partition, sweep)

    def _resume_sweeps(self, partitions: frozenset[int]) -> None:
        """Load the saved positions of partitions that this instance has just been assigned."""
        unstarted = dict.fromkeys(partitions, SweepPosition(covered_at=wall_ms()))
        self._sweeps = unstarted | self._sweeps
        try:
            saved = load_sweeps(self._recovery.config, partitions)
        except TerminalError as error:
            log.warning("the audit begins new sweeps: %s", error)
            saved = {}
        self._cursors.resume(kept=self._resumed, saved=saved)
        self._resumed |= partitions
        self._sweeps = self._sweeps | saved

    def _check_offsets_if_due(self, partitions: frozenset[int]) -> None:
        """Find out from their offsets which partitions need further rounds, and which need none."""
        now_s = time.monotonic()
        if now_s < self._offset_check_due_s:
            return
        self._offset_check_due_s = now_s + min(OFFSET_CHECK_S, len(partitions) * _LEAST_REST_S)
        passed, cursors = self._passed, self._cursors
        # Taken first, because `check_offsets` forgets the agents of the partitions that it doubts.
        had_agents = {partition for partition in partitions if passed.agents(partition)}
        doubted = passed.check_offsets(partitions, now_s, has_compactor=self.scope.has_compactor)
        cursors.sweep_first(doubted & had_agents)
        cursors.sweep_again(doubted)
        cursors.expect_changes({p for p in partitions if not passed.is_unchanged(p)})
        cursors.pass_over({p for p in partitions - had_agents if passed.is_unused(p)})

    def _next_of_sweep(self, partitions: set[int]) -> AuditRound:
        """Read the agents of the sweep's next round, and report whether the index was readable."""
        try:
            next_round = self._cursors.next_of_all(partitions)
        except CorruptData as error:
            self._report(_broken_index(self._cursors.portion.partition, str(error)))
            raise
        self._end(_partition_key(next_round.partition, _INDEX_BATCHES))
        return next_round

    def _corrupt_agents_in(self, partition: int) -> set[str]:
        """The agents of a partition with an open corruption that is not about their snapshots.
        :meth:`_recheck` follows up on the ones that are.
        """
        ids = self.scope.agents_with_failures(FailureType.STATE_CORRUPTION, about_snapshots=False)
        return {agent_id for agent_id in ids if self._recovery.partition_of(agent_id) == partition}

    def _round_of_sweep(self, sweep: SweepPosition, ids: list[str]) -> None:
        portion = self._cursors.portion
        # Prefetching reads the end of the partition, so only a sweep's last round can use it.
        can_prefetch = bool(ids) and sweep.is_over and self._passed.is_small(portion.partition)
        with self._prefetching({portion.partition: portion.start} if can_prefetch else {}):
            try:
                if sweep.is_full and portion.end:
                    self.derived.check(portion, self.scope, is_last=sweep.is_over)
            finally:
                self._verify_round(portion.partition, ids)

    def _passed_on_nodes(self, partition: int) -> list[str]:
        """The agents that have passed in a small partition, if any of them is on a node. Their
        copies are compared between two sweeps, too, without a read of the index.
        """
        passed = self._passed.agents(partition)
        if not self._is_any_hosted(passed):
            return []
        self._cursors.sweep_if_due(partition)
        return sorted(passed)

    def _publish_position(self, partition: int, sweep: SweepPosition) -> None:
        """Have the position of a full sweep saved, as soon as no problem awaits confirmation."""
        if sweep.is_full:
            self._withheld_sweeps[partition] = sweep
        if partition in self._withheld_sweeps and not self.derived.is_confirming(partition):
            self._sweeps = self._sweeps | {partition: self._withheld_sweeps.pop(partition)}

    # -- the checks of a round

    def _verify_round(self, partition: int, ids: Sequence[str]) -> None:
        """Verify the agents of a round, and request another sweep if they need one."""
        passed = self._passed.agents(partition)
        try:
            if ids:
                self._verify_unpassed(partition, ids, passed)
                self._log_counts_if_due()
        finally:
            # The agents of a large partition are not remembered, so only a sweep finds their
            # copies again.
            has_copies = not self._passed.is_small(partition) and self._is_any_hosted(ids)
            if has_copies or not passed.issuperset(ids):
                self._cursors.sweep_again([partition])

    def _is_any_hosted(self, ids: Iterable[str]) -> bool:
        return any(route and route.needs_node for route in map(self._route, ids))

    def _verify_unpassed(self, partition: int, ids: Sequence[str], passed: set[str]) -> None:
        """Verify the agents that are not in ``passed``. Each is added to it, or to the suspects."""
        began_ms = wall_ms()
        unpassed = [agent_id for agent_id in ids if agent_id not in passed]
        if not unpassed:
            return
        replayed: dict[str, ReplayResult] = {}
        failing = self._failing_agents(partition, unpassed, replayed)
        self._suspects |= dict.fromkeys(failing, time.monotonic() + _SUSPECT_S)
        self._check_transitions(partition, unpassed, replayed, began_ms)
        passed.update(set(unpassed).difference(failing))

    def _log_counts_if_due(self) -> None:
        if self._log_throttle.allow() is None:
            return
        counts, self._counts = self._counts, Counter()
        log.info(
            "audit: %d agents verified, %d events replayed, %d could not be",
            counts["agents"], counts["replayed"], counts["unreplayed"],
        )  # fmt: skip

    def _failing_agents(
        self, partition: int, ids: Sequence[str], replayed: dict[str, ReplayResult]
    ) -> list[str]:
        """Verify agents, and return the ones that fail. The replays of the ones that pass are added
        to ``replayed``, so that the check of transitions need not repeat them.

        An agent that is not found does not fail. Damaged records are reported for the whole
        partition, and the agents that were not reached then do not fail either.
        """
        failing = []
        replays = {agent_id: ReplayResult() for agent_id in ids}

        def observe(step: ReplayStep) -> None:
            agent_id = (step.event.key() or b"").decode()
            replays[agent_id].take(step)

        try:
            for result in verify(self._recovery, ids, on_step=observe):
                if isinstance(result, Verified) and result.ok:
                    replayed[result.agent_id] = replays[result.agent_id]
                    self._counts.update(
                        agents=1, replayed=result.replayed, unreplayed=result.unreplayed
                    )
                    self._mark_correct(result.agent_id, "snapshots")
                elif not _is_not_found(result):
                    failing.append(result.agent_id)
            self._end(_partition_key(partition, subject=""))  # the failure of `_broken_log`
            self._short_since_s.pop(partition, None)
        except LogEndsEarlier:
            self._recovery.doubt_leaders()
            self._short_since_s.setdefault(partition, time.monotonic())
            if not self._has_lost_records(partition):
                raise
            return list(ids)
        except CorruptData as error:
            self._report(_broken_log(partition, str(error)))
        return failing

    def _has_lost_records(self, partition: int) -> bool:
        """Whether a log has ended too early for longer than a change of leader explains."""
        since_s = self._short_since_s.get(partition)
        return since_s is not None and time.monotonic() - since_s >= _SHORT_LOG_S

    def _check_transitions(
        self, partition: int, ids: Sequence[str], replayed: dict[str, ReplayResult], at_ms: int
    ) -> None:
        """Check changes of status against the transitions that were declared at their time.
        Replays the agents that ``replayed`` lacks.
        """
        reported = self.scope.agents_with_failures(
            FailureType.STATE_CORRUPTION, about_snapshots=False
        )
        if not reported and not self.transitions.kinds:
            return
        kinds = self._kinds(partition, ids)
        to_check = [
            agent_id
            for agent_id in ids
            if agent_id in reported or kinds[agent_id] in self.transitions.kinds
        ]
        to_replay = {agent_id: set[int]() for agent_id in to_check if agent_id not in replayed}
        if to_replay:
            replayed |= replay(self._recovery, partition, to_replay)
        for agent_id in to_check:
            self._report_transitions(agent_id, kinds[agent_id], replayed[agent_id], at_ms)

    def _kinds(self, partition: int, ids: Sequence[str]) -> dict[str, str]:
        """The kind of each agent, from its route. Finished and sleeping agents have no route, so
        their life entries are read.
        """
        kinds = {agent_id: self._routed_kind(agent_id) for agent_id in ids}
        unrouted = [agent_id.encode() for agent_id, kind in kinds.items() if not kind]
        if unrouted:
            index = self._recovery.index_of(partition, unrouted, lives=True)
            kinds |= {key.decode(): index.life(key).kind for key in unrouted}
        return kinds

    def _routed_kind(self, agent_id: str) -> str:
        route = self._route(agent_id)
        return "" if route is None else route.kind

    def _report_transitions(
        self, agent_id: str, kind: str, result: ReplayResult, at_ms: int
    ) -> None:
        """Report an agent's last undeclared transition. A restore undoes all earlier ones."""
        undeclared = [
            change
            for change in result.statuses
            if change.version > result.restored_at and self.transitions.forbids(kind, change)
        ]
        if undeclared:
            self._report(undeclared_transition(agent_id, undeclared[-1], at_ms, kind))
        elif not result.error:
            self._mark_correct(agent_id, "transitions")

    def _compare_copies(self, partition: int, ids: Sequence[str], verifier: CopyVerifier) -> None:
        if ids:
            self._report_copies(verifier.verify_next(partition, ids, self.scope))

    def _report_copies(self, verdicts: Iterable[CopyVerdict]) -> None:
        """Report copies that differ twice in a row."""
        now_s = time.monotonic()
        at_ms = wall_ms()
        for verdict in verdicts:
            component = agent_component(verdict.agent_id)
            key = DedupKey(FailureType.DATA_INCONSISTENCY, component, verdict.subject)
            if verdict.agrees or verdict.reported is None:
                self._suspect_copies.pop(key, None)
                self._mark_correct(verdict.agent_id, verdict.subject)
            elif key in self._suspect_copies or key in self._findings:
                self._report(copy_differs(verdict.reported, verdict.replayed, at_ms))
            else:
                self._suspect_copies[key] = now_s + _SUSPECT_S

    # -- suspects and open failures

    def _recheck(self, verifier: CopyVerifier) -> None:
        """Check the suspects again, and find out whether open failures have ended."""
        scope = self.scope
        now_s = time.monotonic()
        for event in scope.client_failures:
            with _isolating_errors(event.component):
                self._check_owner(event)

        self._suspects = _unexpired(self._suspects, now_s)
        for agent_id in {*self._suspects, *scope.agents_with_failures(about_snapshots=True)}:
            if self._recovery.partition_of(agent_id) in scope.partitions:
                with _isolating_errors(agent_component(agent_id)):
                    self._recheck_snapshots(agent_id)

        self._suspect_copies = _unexpired(self._suspect_copies, now_s)
        self._recheck_copies(scope, verifier)

    def _check_owner(self, event: FailureEvent) -> None:
        """Mark a client's failure as over if it no longer owns any of the agents that it had."""
        incarnation = bytes.fromhex(event.context["incarnation"])
        if not owned_heads(self._recovery, event.context["owned"], incarnation):
            self._ended_ids[dedup_key(event)] = {event.failure_id}

    def _recheck_copies(self, scope: AuditScope, verifier: CopyVerifier) -> None:
        ids = scope.agents_with_failures(FailureType.DATA_INCONSISTENCY, about_snapshots=False)
        ids |= {key.component.removeprefix("agent:") for key in self._suspect_copies}
        for partition, keys in self._recovery.by_partition(ids):
            if keys and partition in scope.partitions:
                with _isolating_errors(events_component(partition)):
                    agent_ids = sorted(key.decode() for key in keys)
                    self._report_copies(verifier.verify(partition, agent_ids, scope))

    def _recheck_snapshots(self, agent_id: str) -> None:
        """Report an agent's snapshots as damaged, as different from its events, or as correct."""
        began_ms = wall_ms()
        problem = self._chain_problem(agent_id)
        if problem:
            self._report_corrupt(agent_id, problem, began_ms)
            return
        results = tuple(verify(self._recovery, [agent_id]))
        if not results:
            return
        (result,) = results
        if _is_not_found(result):
            return
        if isinstance(result, Failed):
            if is_undecided(result):
                raise result.error
            self._report_corrupt(agent_id, str(result.error), began_ms)
        elif result.ok:
            self._mark_correct(agent_id, "snapshots")
        elif result.has_damaged_snapshots:  # the index has moved on since the first read
            self._report_corrupt(agent_id, result.problems[0], began_ms)
        else:
            self._report(snapshots_differ(agent_id, result.version, result.problems, began_ms))

    def _chain_problem(self, agent_id: str) -> str:
        """Why an agent's chain of snapshots cannot be verified; empty if it can."""
        # A problem counts only the second time: the index may have moved on between the read of the
        # entry and the read of its snapshots.
        if not self._read_chain_problem(agent_id):
            return ""
        return self._read_chain_problem(agent_id)

    def _read_chain_problem(self, agent_id: str) -> str:
        partition = self._recovery.partition_of(agent_id)
        key = agent_id.encode()
        try:
            entry, _ = self._recovery.lookup(partition, key)
            if entry is None or not entry.snapshots:
                return ""  # its events hold its state
            verify_chain(strict_snapshots(self._recovery, partition).read_chain(entry), entry)
            return self._record_problem(partition, entry.snapshots)
        except LogEndsEarlier as error:
            if not self._has_lost_records(partition):
                raise
            return str(error)
        except VERIFICATION_ERRORS as error:
            return str(error)

    def _record_problem(self, partition: int, pointers: Iterable[Pointer]) -> str:
        """What is wrong with the first invalid record of a chain; empty if all are valid."""
        fetch = partial(self._recovery.fetch, partition)
        for value in fetch([pointer.offset for pointer in pointers]).values():
            if problem := validate_snapshot(value, fetch):
                return problem
        return ""

    def _report_corrupt(self, agent_id: str, why: str, at_ms: int) -> None:
        mark = self._chain_mark(agent_id)
        self._report(corrupt_state(agent_id, mark, why, at_ms, kind=self._routed_kind(agent_id)))

    def _chain_mark(self, agent_id: str) -> tuple[str, ...]:
        """Identifies a failing chain by the offsets of its first and last snapshot. Its hash would
        let a reader without the encryption key confirm a guess at the content.
        """
        partition = self._recovery.partition_of(agent_id)
        try:
            entry, _ = self._recovery.lookup(partition, agent_id.encode())
        except UndecodableRecord:
            return ()
        if entry is None or not entry.snapshots:
            return ()
        return str(entry.snapshots[0].offset), str(entry.snapshots[-1].offset)

    # -- findings

    def _report(self, finding: Finding) -> None:
        """Keep a finding for the service, which reports it."""
        key = dedup_key(finding)
        previous = self._findings.get(key)
        if previous is not None and previous.failure_id == finding.failure_id:
            finding = replace(finding, first_symptom_at=previous.first_symptom_at)
        self._findings[key] = finding
        self._ended_ids.pop(key, None)

    def _mark_correct(self, agent_id: str, subject: str) -> None:
        """End an agent's failures with this subject, such as "snapshots" or one of its copies."""
        for failure_type in (FailureType.STATE_CORRUPTION, FailureType.DATA_INCONSISTENCY):
            self._end(DedupKey(failure_type, agent_component(agent_id), subject))

    def _end(self, key: DedupKey) -> None:
        """Drop the finding with this key, and mark it and the open failure with the key as over."""
        ids = {event.failure_id for event in self.scope.open_failures if dedup_key(event) == key}
        finding = self._findings.pop(key, None)
        if finding is not None:
            ids.add(finding.failure_id)
        if ids:
            self._ended_ids[key] = ids


def _only(sweeps: dict[int, SweepPosition], partitions: frozenset[int]) -> dict[int, SweepPosition]:
    return {partition: sweep for partition, sweep in sweeps.items() if partition in partitions}


def _unexpired[K](deadlines_s: dict[K, float], now_s: float) -> dict[K, float]:
    return {key: until_s for key, until_s in deadlines_s.items() if until_s > now_s}


@contextmanager
def _isolating_errors(component: str) -> Iterator[None]:
    """Log an error in the check of one component, so that the others are still checked."""
    try:
        yield
    except HeadwaterError as error:
        log.info("%s is audited later: %s", component, error)


class _TaskCost(NamedTuple):
    """The CPU time that a task has used, and the shortest pause after it."""

    cpu_s: float
    least_rest_s: float


def _throttled[T](work: Callable[[T], None], argument: T, rest_times: int = _REST_TIMES) -> float:
    """Run a task, and return when it may run again without exceeding its share of CPU time."""
    cost = _timed(work, argument)
    return time.monotonic() + max(cost.least_rest_s, rest_times * cost.cpu_s)


def _timed[T](work: Callable[[T], None], argument: T) -> _TaskCost:
    """Run a task, and log its errors. An unexpected error is followed by a longer pause."""
    began_s = time.thread_time()
    least_rest_s = _LEAST_REST_S
    try:
        work(argument)
    except RetryableError as error:
        log.info("verifying agents failed, retrying: %s", error)
    except Exception:
        log.exception("verifying agents failed unexpectedly, retrying")
        least_rest_s = _LEAST_REST_S * _REST_TIMES
    return _TaskCost(cpu_s=time.thread_time() - began_s, least_rest_s=least_rest_s)


def _is_not_found(result: Verified | Failed) -> bool:
    return isinstance(result, Failed) and isinstance(result.error, AgentNotFound)


def _partition_key(partition: int, subject: str) -> DedupKey:
    """The key of a corruption that affects a whole partition."""
    return DedupKey(FailureType.STATE_CORRUPTION, events_component(partition), subject)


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
    description = f"partition {partition} of the index has damaged records: {why}"
    return replace(_broken_log(partition, why), subject=_INDEX_BATCHES, description=description)


class AuditDetector:
    """The auditor's findings of one type, as a detector."""

    def __init__(self, failure_type: FailureType, auditor: StateAuditor) -> None:
        self.type = failure_type
        self._auditor = auditor

    def findings(self, now_s: float) -> list[Finding]:
        """The present findings."""
        return self._auditor.findings(self.type)

    def is_own(self, event: FailureEvent) -> bool:
        """Whether the failure comes from one of the audit's checks."""
        if self.type is FailureType.DATA_INCONSISTENCY:
            return is_comparison(event)
        return event.context.get("check") in _CHECKS

    def cleared(self, event: FailureEvent, now_s: float) -> str:
        """Why a failure has ended: a later check found the state correct."""
        return "the state is correct again" if self._auditor.is_over(event) else ""

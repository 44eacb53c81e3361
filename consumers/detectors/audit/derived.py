"""STATE_CORRUPTION in what is derived from the log: life entries, the index's pages and lists,
routes, checkpoints and the backup.

A problem is reported once later checks have confirmed it. The context of the failure has
everything that such a check needs, so any instance can find out that the failure has ended.

A *life entry* is an agent's record in the index with its kind, status, labels and wait. *Pages*
locate the index's records, and *lists* have its ids by stage, label or due time. A *portion* is the
range of the index that one round of the audit has read. A failure's *mark* is the part of its id
that tells it from earlier failures of the same subject.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from itertools import zip_longest
from typing import Any, NamedTuple

from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError
from headwater.fleet.components import agent_component, events_component
from headwater.fleet.records import FailureType, Route, Severity
from headwater.log.lifecycle.entry import LIFE_KEY
from headwater.recovery import Recovery
from headwater.recovery.pages import PagesOutdated

from ..data_inconsistency import AuditScope
from ..detector import DedupKey, Finding, dedup_key
from .index_checks import IndexView, route_problems
from .index_cursors import IndexPortion, read_portion
from .samples import check_backup, checkpoint_problem, draw_checkpoints

log = logging.getLogger("headwater.detectors")

# The subjects of these failures.
LIFE = "life"
INDEX = "index"
ROUTES = "routes"
CHECKPOINTS = "checkpoints"
BACKUP = "backup"

SAMPLE_S = 3600.0
"""The time between two samples of one partition."""
_REPAIR_MS = 300_000
"""The longest time for which the sweep waits for the repair of pages or lists."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _ReportingRule:
    """When and how the problems of one subject are reported."""

    confirm_s: float
    """How long a problem must last. Routes, retention and the backup change in several steps, of
    which a check may see only some.
    """
    recheck_s: float
    """The time between two checks of a problem."""
    description: str
    """A template, which is filled from the context of the failure."""
    severity: Severity | None = None


_RULES = {
    LIFE: _ReportingRule(
        confirm_s=1, recheck_s=1, description="the life entry of agent {agent_id} is corrupt"
    ),
    INDEX: _ReportingRule(
        confirm_s=5, recheck_s=3, description="partition {partition} of the index is corrupt"
    ),
    ROUTES: _ReportingRule(
        confirm_s=120,
        recheck_s=10,
        description="the routes disagree with partition {partition} of the index",
    ),
    CHECKPOINTS: _ReportingRule(
        confirm_s=30,
        recheck_s=30,
        description="checkpoint {checkpoint_id} of agent {agent_id} is corrupt",
        severity=Severity.HIGH,
    ),
    BACKUP: _ReportingRule(
        confirm_s=30,
        recheck_s=30,
        description="partition {partition} of the backup is corrupt",
        severity=Severity.HIGH,
    ),
}
DERIVED_CHECKS = tuple(_RULES)


@dataclass(slots=True, kw_only=True)
class _Suspicion:
    """A problem that is checked again and again, both before and after it is reported."""

    context: Mapping[str, Any]
    """The context of its failure. It always has ``partition``, ``offset`` and ``found_at``."""
    problems: set[str] | None
    """The result of the last check. None for an open failure that this instance has not checked."""
    since_s: float
    """Every check since this time has found problems."""
    checked_s: float = -math.inf


class _PortionProblems(NamedTuple):
    """What is wrong in one portion of the index."""

    lives: dict[bytes, str]
    """The problem of each damaged life entry, by its agent's key."""
    by_subject: dict[str, set[str]]
    """The problems of `INDEX` and `ROUTES`. A subject is missing if it could not be checked."""


class DerivedAudit:
    """Checks derived data. It passes findings to ``report``, and the keys of problems that are gone
    to ``end``. For one thread.
    """

    def __init__(
        self,
        recovery: Recovery,
        route: Callable[[str], Route | None],
        report: Callable[[Finding], None],
        end: Callable[[DedupKey], None],
    ) -> None:
        self._recovery = recovery
        self._route = route
        self._report = report
        self._end = end
        self._suspicions: dict[DedupKey, _Suspicion] = {}
        self._sample_due_s: dict[int, float] = {}
        """By partition."""
        self.sampled = Counter({CHECKPOINTS: 0, BACKUP: 0})
        """How many samples were checked, by subject."""
        self.sample_errors = self.sampled.copy()
        """How many samples could not be taken, by subject."""

    def check(self, portion: IndexPortion, scope: AuditScope, *, is_last: bool) -> None:
        """Check the agents of a portion; with the last one of a sweep, all pages and lists."""
        view = IndexView(self._recovery, portion.partition)
        if view.has_pages:
            self._check_portion(view, portion, scope, is_last=is_last)

    def _check_portion(
        self, view: IndexView, portion: IndexPortion, scope: AuditScope, *, is_last: bool
    ) -> _PortionProblems:
        """Find the problems of a portion, and begin to confirm the new ones."""
        problems = self._find_problems(view, portion, scope, is_last=is_last)
        place = {"partition": portion.partition, "offset": view.end}
        for key, problem in problems.lives.items():
            self._suspect(LIFE, [problem], **place, agent_id=key.decode(errors="replace"))
        for subject, of_subject in problems.by_subject.items():
            self._suspect(subject, of_subject, **place, range=[portion.start, portion.end])
        return problems

    def _find_problems(
        self, view: IndexView, portion: IndexPortion, scope: AuditScope, *, is_last: bool
    ) -> _PortionProblems:
        lives: dict[bytes, str] = {}
        index_problems: set[str] = set()
        by_subject = {INDEX: index_problems}
        try:
            index_problems.update(view.page_problems(portion.offsets))
            if index_problems:  # look-ups in these pages would make intact entries seem damaged
                return _PortionProblems(lives, by_subject)
            keys = {key.removeprefix(LIFE_KEY) for key in portion.offsets} | portion.doubtful
            agents = view.agents(keys)
            lives = view.life_problems(agents)
            # Rows and routes follow from life entries, so they are compared only with intact ones.
            intact = [agent for agent in agents if agent.key not in lives]
            index_problems.update(view.row_problems(intact))
            if scope.has_compactor:  # which writes the routes
                by_subject[ROUTES] = set(
                    route_problems(self._recovery, portion.partition, intact, self._route)
                )
            if is_last:
                index_problems.update(view.structure_problems())
        except PagesOutdated:
            index_problems.add("a page, a list or a record that they lead to is missing or damaged")
        return _PortionProblems(lives, by_subject)

    def sample(self, partitions: Collection[int]) -> None:
        """Sample the checkpoints and the backup of one of these partitions, if that is due."""
        now_s = time.monotonic()
        if not partitions:
            return
        due_s, partition = min((self._sample_due_s.get(p, 0.0), p) for p in partitions)
        if now_s < due_s:
            return
        self._sample_due_s[partition] = now_s + SAMPLE_S
        samplers = {CHECKPOINTS: self._sample_checkpoints, BACKUP: self._sample_backup}
        for subject, take_sample in samplers.items():
            try:
                take_sample(partition)
            except HeadwaterError as error:
                self.sample_errors[subject] += 1
                log.warning("partition %d: %s not sampled: %s", partition, subject, Content(error))

    def _sample_checkpoints(self, partition: int) -> None:
        for agent_id, checkpoint_id, offset in draw_checkpoints(self._recovery, partition):
            problem = checkpoint_problem(self._recovery, agent_id, checkpoint_id)
            self._suspect(
                CHECKPOINTS,
                [problem],
                partition=partition,
                offset=offset,
                agent_id=agent_id,
                checkpoint_id=checkpoint_id,
            )
            self.sampled[CHECKPOINTS] += 1

    def _sample_backup(self, partition: int) -> None:
        result = check_backup(self._recovery, partition)
        if result is None:
            return
        # The backup records its progress in this topic, so the end offset serves as the mark.
        end = self._recovery.undecided.topic("checkpoints").end(partition)
        self._suspect(
            BACKUP, [result.problem], partition=partition, offset=end, segment=result.segment
        )
        self.sampled[BACKUP] += 1

    def _suspect(self, subject: str, results: Iterable[str], **context: Any) -> None:
        """Begin to confirm the problems among the results of a check, unless that has already
        begun. An empty result is no problem.
        """
        problems = {problem for problem in results if problem}
        if not problems:
            return
        now_s = time.monotonic()
        if agent_id := context.get("agent_id"):
            component = agent_component(agent_id)
        else:
            component = events_component(context["partition"])
        suspicion = _Suspicion(
            context=context | {"found_at": wall_ms()},
            problems=problems,
            since_s=now_s,
            checked_s=now_s,
        )
        key = DedupKey(FailureType.STATE_CORRUPTION, component, subject)
        self._suspicions.setdefault(key, suspicion)

    def awaits_repair(self, partition: int) -> bool:
        """Whether a partition's pages or lists have a recent problem. The sweep waits for its
        repair, since look-ups may fail until then.
        """
        key = DedupKey(FailureType.STATE_CORRUPTION, events_component(partition), INDEX)
        suspicion = self._suspicions.get(key)
        return suspicion is not None and wall_ms() < suspicion.context["found_at"] + _REPAIR_MS

    def is_confirming(self, partition: int) -> bool:
        """Whether the sweep of a partition has found a problem so recently that it may not have
        been reported yet: within twice the time that its confirmation takes.

        The sweep's position is not saved meanwhile, so that a successor would find the problem
        again.
        """
        for key, suspicion in self._suspicions.items():
            is_from_sweep = key.subject in (LIFE, INDEX, ROUTES)
            if is_from_sweep and suspicion.context["partition"] == partition:
                age_ms = wall_ms() - suspicion.context["found_at"]
                if 0 <= age_ms <= 2 * 1000 * _RULES[key.subject].confirm_s:
                    return True
        return False

    def recheck(self, scope: AuditScope) -> None:
        """Confirm or drop problems, and end the failures that are over."""
        self._adopt_open_failures(scope)
        for (partition, subject), keys in self._take_due(scope).items():
            contexts = [self._suspicions[key].context for key in keys]
            try:
                results = self._check_again(partition, subject, contexts, scope)
            except (HeadwaterError, PagesOutdated) as error:
                log.info("partition %d: %s checked later: %s", partition, subject, Content(error))
                results = []
            for key, problems in zip_longest(keys, results):
                self._apply_result(key, problems)

    def _adopt_open_failures(self, scope: AuditScope) -> None:
        """Begin to check the open failures that this instance is not checking yet."""
        for event in scope.open_failures:
            if event.subject in _RULES and "found_at" in event.context:
                # The offset is the mark. It must differ in case this failure has just ended, and a
                # new one is found.
                context = event.context | {"offset": event.context["offset"] + 1}
                suspicion = _Suspicion(context=context, problems=None, since_s=time.monotonic())
                self._suspicions.setdefault(dedup_key(event), suspicion)

    def _take_due(self, scope: AuditScope) -> dict[tuple[int, str], list[DedupKey]]:
        """Mark the suspicions that are due as checked, and return them by partition and subject.
        Drops those of partitions that this instance no longer audits.
        """
        due: defaultdict[tuple[int, str], list[DedupKey]] = defaultdict(list)
        for key, suspicion in tuple(self._suspicions.items()):
            partition = suspicion.context["partition"]
            if partition not in scope.partitions:
                del self._suspicions[key]
            elif time.monotonic() >= suspicion.checked_s + _RULES[key.subject].recheck_s:
                due[partition, key.subject].append(key)
                suspicion.checked_s = time.monotonic()
        return due

    def _check_again(
        self, partition: int, subject: str, contexts: list[Mapping[str, Any]], scope: AuditScope
    ) -> list[set[str]]:
        """The problems for each context, in which an empty string is no problem. Returns an empty
        list if they are unknown. Only `CHECKPOINTS` and `LIFE`, which are about single agents, can
        have several contexts in one partition.
        """
        recovery = self._recovery
        if subject == CHECKPOINTS:
            return [
                {checkpoint_problem(recovery, context["agent_id"], context["checkpoint_id"])}
                for context in contexts
            ]
        if subject == BACKUP:
            result = check_backup(recovery, partition, contexts[0]["segment"])
            return [set() if result is None else {result.problem}]
        view = IndexView(recovery, partition)
        if not view.has_pages:
            return []
        if subject == LIFE:
            keys = [context["agent_id"].encode() for context in contexts]
            lives = view.life_problems(view.agents(keys))
            return [{lives.get(key, "")} for key in keys]
        index = recovery.near.topic("index")
        start, end = contexts[0]["range"]
        first, _ = index.range(partition)
        # The range of the original finding, as far as the partition still has it.
        portion = read_portion(index, partition, max(start, first), min(end, view.end))
        by_subject = self._check_portion(view, portion, scope, is_last=subject == INDEX).by_subject
        return [by_subject[subject]] if subject in by_subject else []

    def _apply_result(self, key: DedupKey, problems: set[str] | None) -> None:
        """Drop, keep or report a suspicion. ``problems`` is None if the check had no result."""
        suspicion = self._suspicions[key]
        now_s = time.monotonic()
        if problems is None:
            suspicion.since_s = now_s  # the problem may not have lasted, so its time starts again
            return
        problems.discard("")
        if key.subject == ROUTES and suspicion.problems is not None:
            # Only the same agent counts again: some agent is always about to get its route.
            problems &= suspicion.problems
        suspicion.problems = problems
        if not problems:
            del self._suspicions[key]
            self._end(key)
        elif now_s >= suspicion.since_s + _RULES[key.subject].confirm_s:
            self._report(_finding(key, suspicion.context, problems))


def _finding(key: DedupKey, context: Mapping[str, Any], problems: set[str]) -> Finding:
    rule = _RULES[key.subject]
    why = min(problems)
    if len(problems) > 1:
        why += f", and {len(problems) - 1} more"
    return Finding(
        type=key.type,
        component=key.component,
        subject=key.subject,
        severity=rule.severity,
        mark=(str(context["offset"]),),
        description=f"{rule.description.format_map(context)}: {why}",
        first_symptom_at=context["found_at"],
        context={**context, "check": key.subject, "problem": why},
    )

"""STATE_CORRUPTION in what is derived from the log: life entries, the index's pages and lists,
routes, checkpoints and the backup.

A problem is reported once later checks have confirmed it. The context of its failure has all that
such a check needs, so any instance can find that the failure has ended.
"""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import zip_longest
from typing import Any

from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.text import Content
from headwater.errors import HeadwaterError
from headwater.fleet.components import agent_component, events_component
from headwater.fleet.records import FailureType, Route, Severity
from headwater.log.lifecycle.entry import LIFE_KEY
from headwater.recovery import Recovery
from headwater.recovery.pages import PagesOutdated

from ..data_inconsistency import AuditScope
from ..detector import Finding, Topic, topic_of
from .index_checks import IndexView, route_problems
from .index_cursors import IndexPortion, read_portion
from .samples import backup_problem, checkpoint_problem, draw_checkpoints

log = logging.getLogger("headwater.detectors")

LIFE, INDEX, ROUTES, CHECKPOINTS, BACKUP = "life", "index", "routes", "checkpoints", "backup"
SAMPLE_S = 3600.0
"""The time between two samples of one partition."""
_REPAIR_MS = 300_000


@dataclass(frozen=True, slots=True)
class _Subject:
    """A problem has to last for ``lasts_s``, and is checked ``every_s``. Routes, retention and the
    backup change in several steps, of which a check may see only some.
    """

    lasts_s: float
    every_s: float
    text: str
    severity: Severity | None = None


_SUBJECTS = {
    LIFE: _Subject(1, 1, "the life entry of agent {agent_id} is corrupt"),
    INDEX: _Subject(5, 3, "partition {partition} of the index is corrupt"),
    ROUTES: _Subject(120, 10, "the routes disagree with partition {partition} of the index"),
    CHECKPOINTS: _Subject(
        30, 30, "checkpoint {checkpoint_id} of agent {agent_id} is corrupt", Severity.HIGH
    ),
    BACKUP: _Subject(30, 30, "partition {partition} of the backup is corrupt", Severity.HIGH),
}
DERIVED_CHECKS = tuple(_SUBJECTS)


@dataclass(slots=True)
class _Case:
    """Every check since ``since_s`` has found ``problems``; None before this instance's first."""

    context: Mapping[str, Any]
    problems: set[str] | None
    since_s: float
    checked_s: float = -math.inf


class DerivedAudit:
    """Passes findings to ``report``, and the topics of ended ones to ``end``. For one thread."""

    def __init__(
        self,
        recovery: Recovery,
        route: Callable[[str], Route | None],
        report: Callable[[Finding], None],
        end: Callable[[FailureType, str, str], None],
    ) -> None:
        self._recovery, self._route = recovery, route
        self._report, self._end = report, end
        self._cases: dict[Topic, _Case] = {}
        self._sample_s: dict[int, float] = {}
        self.sampled = Counter({CHECKPOINTS: 0, BACKUP: 0})
        self.unsampled = self.sampled.copy()
        """How many samples could not be taken, by subject."""

    def check(self, portion: IndexPortion, scope: AuditScope, *, is_last: bool) -> None:
        """Check the agents of a portion; with the last one of a sweep, all pages and lists."""
        view = IndexView(self._recovery, portion.number)
        if view.has_pages:
            self._examine(view, portion, scope, is_last=is_last)

    def _examine(
        self, view: IndexView, portion: IndexPortion, scope: AuditScope, *, is_last: bool
    ) -> dict[str, set[str]]:
        lives, others = self._problems(view, portion, scope, is_last=is_last)
        place = {"partition": portion.number, "offset": view.end}
        for key, why in lives.items():
            self._doubt(LIFE, [why], **place, agent_id=key.decode(errors="replace"))
        for subject, problems in others.items():
            self._doubt(subject, problems, **place, range=[portion.start, portion.end])
        return others

    def _problems(
        self, view: IndexView, portion: IndexPortion, scope: AuditScope, *, is_last: bool
    ) -> tuple[dict[bytes, str], dict[str, set[str]]]:
        """Those of life entries by agent, and the others by subject, as far as they are known."""
        lives, others = dict[bytes, str](), {INDEX: set[str]()}
        try:
            others[INDEX].update(view.page_problems(portion.offsets))
            if others[INDEX]:  # then look-ups would make intact entries seem damaged
                return lives, others
            keys = {key.removeprefix(LIFE_KEY) for key in portion.offsets} | portion.doubtful
            lives = view.life_problems(agents := view.agents(keys))
            intact = [each for each in agents if each.key not in lives]
            others[INDEX].update(view.row_problems(intact))
            if scope.has_compactor:
                found = route_problems(self._recovery, portion.number, intact, self._route)
                others[ROUTES] = set(found)
            if is_last:
                others[INDEX].update(view.structure_problems())
        except PagesOutdated:
            others[INDEX].add("a page, a list or a record that they lead to is missing or damaged")
        return lives, others

    def sample(self, partitions: Collection[int]) -> None:
        """Sample the checkpoints and the backup of one of these partitions, if that is due."""
        now_s = time.monotonic()
        due_s, number = min(((self._sample_s.get(p, 0.0), p) for p in partitions), default=(0, -1))
        if number < 0 or now_s < due_s:
            return
        self._sample_s[number] = now_s + SAMPLE_S
        for subject, take in (CHECKPOINTS, self._sample_checkpoints), (BACKUP, self._sample_backup):
            try:
                take(number)
            except HeadwaterError as error:
                self.unsampled[subject] += 1
                log.warning("partition %d: %s not sampled: %s", number, subject, Content(error))

    def _sample_checkpoints(self, number: int) -> None:
        for agent_id, checkpoint_id, offset in draw_checkpoints(self._recovery, number):
            why = checkpoint_problem(self._recovery, agent_id, checkpoint_id)
            names = {"agent_id": agent_id, "checkpoint_id": checkpoint_id}
            self._doubt(CHECKPOINTS, [why], partition=number, offset=offset, **names)
            self.sampled[CHECKPOINTS] += 1

    def _sample_backup(self, number: int) -> None:
        if (found := backup_problem(self._recovery, number)) is not None:
            segment, why = found
            end = self._recovery.undecided.topic("checkpoints").end(number)  # it has the progress
            self._doubt(BACKUP, [why], partition=number, offset=end, segment=segment)
            self.sampled[BACKUP] += 1

    def _doubt(self, subject: str, problems: Iterable[str], **context: Any) -> None:
        if found := set(filter(None, problems)):
            now_s, agent_id = time.monotonic(), context.get("agent_id")
            name = agent_component(agent_id) if agent_id else events_component(context["partition"])
            topic = FailureType.STATE_CORRUPTION, name, subject
            self._cases.setdefault(
                topic, _Case(context | {"found_at": wall_ms()}, found, now_s, now_s)
            )

    def awaits_repair(self, number: int) -> bool:
        """Whether a partition's pages or lists have a recent problem. The sweep waits for its
        repair, since look-ups may fail until then.
        """
        case = self._cases.get((FailureType.STATE_CORRUPTION, events_component(number), INDEX))
        return case is not None and wall_ms() < case.context["found_at"] + _REPAIR_MS

    def is_confirming(self, number: int) -> bool:
        """Whether a partition has a problem that is too recent to be reported."""
        return any(
            case.context["partition"] == number
            and 0 <= wall_ms() - case.context["found_at"] <= 2000 * _SUBJECTS[name].lasts_s
            for (_, _, name), case in self._cases.items()
            if name in (LIFE, INDEX, ROUTES)
        )

    def recheck(self, scope: AuditScope) -> None:
        """Confirm or drop problems, and end the failures that are over."""
        for event in scope.open:
            if event.subject in _SUBJECTS and "found_at" in event.context:
                # Another mark, in case that this failure has just ended and a new one is found.
                context = event.context | {"offset": event.context["offset"] + 1}
                self._cases.setdefault(topic_of(event), _Case(context, None, time.monotonic()))
        due: defaultdict[tuple[int, str], list[Topic]] = defaultdict(list)
        for topic, case in tuple(self._cases.items()):
            if (number := case.context["partition"]) not in scope.partitions:
                del self._cases[topic]
            elif time.monotonic() >= case.checked_s + _SUBJECTS[topic[2]].every_s:
                due[number, topic[2]].append(topic)
                case.checked_s = time.monotonic()
        for (number, subject), topics in due.items():
            try:
                contexts = [self._cases[topic].context for topic in topics]
                found = self._check_again(number, subject, contexts, scope)
            except (HeadwaterError, PagesOutdated) as error:
                log.info("partition %d: %s checked later: %s", number, subject, Content(error))
                found = []
            for topic, problems in zip_longest(topics, found):
                self._judge(topic, problems)

    def _check_again(
        self, number: int, subject: str, contexts: list[Mapping[str, Any]], scope: AuditScope
    ) -> list[set[str]]:
        """The problems for each context; nothing if they are unknown."""
        recovery, first = self._recovery, contexts[0]
        if subject == CHECKPOINTS:
            check = partial(checkpoint_problem, recovery)
            return [{check(each["agent_id"], each["checkpoint_id"])} for each in contexts]
        if subject == BACKUP:
            return [set((backup_problem(recovery, number, first["segment"]) or ())[1:])]
        if not (view := IndexView(recovery, number)).has_pages:
            return []
        if subject == LIFE:
            keys = [each["agent_id"].encode() for each in contexts]
            lives = view.life_problems(view.agents(keys))
            return [{lives.get(key, "")} for key in keys]
        index, (start, end) = recovery.near.topic("index"), first["range"]
        start, end = max(start, index.range(number)[0]), min(end, view.end)
        portion = read_portion(index, number, start, end)
        others = self._examine(view, portion, scope, is_last=subject == INDEX)
        return [others[subject]] if subject in others else []

    def _judge(self, topic: Topic, problems: set[str] | None) -> None:
        case, (of, component, name), now_s = self._cases[topic], topic, time.monotonic()
        if problems is None:  # unknown, and so no time for which a problem has lasted
            case.since_s = now_s
            return
        problems.discard("")
        if name == ROUTES and case.problems is not None:
            problems &= case.problems  # some agent or other is always about to get its route
        subject, case.problems = _SUBJECTS[name], problems
        if not problems:
            del self._cases[topic]
            self._end(*topic)
        elif now_s >= case.since_s + subject.lasts_s:
            why = min(problems)
            if len(problems) > 1:
                why += f", and {len(problems) - 1} more"
            finding = Finding(
                type=of,
                component=component,
                subject=name,
                severity=subject.severity,
                mark=(str(case.context["offset"]),),
                description=f"{subject.text.format_map(case.context)}: {why}",
                first_symptom_at=case.context["found_at"],
                context={**case.context, "check": name, "problem": why},
            )
            self._report(finding)

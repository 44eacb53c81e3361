"""Whether a history has a consistency level, and if not, the few operations that show it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from enum import StrEnum
from itertools import combinations
from math import inf
from typing import Any

from headwater.checking.causal import satisfies
from headwater.checking.counterexample import Counterexample
from headwater.checking.history import Operation, Outcome
from headwater.checking.levels import Consistency
from headwater.checking.models import ILLEGAL, Model, Step
from headwater.checking.search import (
    CheckBudget,
    OrderSearch,
    RealTimeOrder,
    SessionOrder,
    Undecided,
)
from headwater.config.convert import DurationLike, as_choice, as_duration
from headwater.errors import InvalidHistory

_SLICE = 2_000
"""Search steps before the time limit is checked, and the search moves on to the next key."""
_LAST = (4, 32, 256)
"""How many of the last operations are checked on their own if the search does not advance."""


class Answer(StrEnum):
    """Whether a history has a level. `UNKNOWN` means just that."""

    YES = "yes"
    NO = "no"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsistencyVerdict:
    """The outcome of a check."""

    answer: Answer
    reason: str = ""
    """Why the answer is unknown."""
    counterexample: Counterexample | None = None
    """Why the answer is no."""


def check(
    history: Sequence[Operation],
    *,
    model: Model,
    level: Consistency | str = Consistency.LINEARIZABLE,
    timeout: DurationLike = timedelta(minutes=1),
) -> ConsistencyVerdict:
    """Whether a history of operations has a consistency level.

    Raises :class:`InvalidHistory` if the operations do not fit the model, or overlap within a
    process.
    """
    _validate(history, model)
    level = Consistency(as_choice(level, "level", list(Consistency)))
    budget = CheckBudget(as_duration(timeout, "timeout").total_seconds())
    try:
        suspects = _find_contradiction(history, model, level, budget)
    except Undecided as reason:
        return ConsistencyVerdict(answer=Answer.UNKNOWN, reason=str(reason))
    except MemoryError:
        return ConsistencyVerdict(answer=Answer.UNKNOWN, reason="out of memory")
    if not suspects:
        return ConsistencyVerdict(answer=Answer.YES)
    if level is Consistency.EVENTUAL:
        found = Counterexample(operations=tuple(suspects))
    else:
        found = _Minimizer(history, suspects, model, level, budget).run()
    return ConsistencyVerdict(answer=Answer.NO, counterexample=found)


def _validate(history: Sequence[Operation], model: Model) -> None:
    last: dict[Any, Operation] = {}
    for operation in sorted(history, key=lambda each: each.invoked):
        if not model.accepts(operation):
            raise InvalidHistory(f"the model {model.name!r} has no operation like {operation}")
        if operation.completed < operation.invoked:
            raise InvalidHistory(f"{operation} completes before it is invoked")
        before = last.get(operation.process)
        if before is not None and before.completed > operation.invoked:
            raise InvalidHistory(
                f"process {operation.process!r} invokes {operation} before {before} has completed; "
                "after an operation of unknown outcome, use a new process id"
            )
        last[operation.process] = operation


def _find_contradiction(
    operations: Sequence[Operation], model: Model, level: Consistency, budget: CheckBudget
) -> Sequence[Operation]:
    """Operations that contradict the level, whatever the others are; none if the history has it."""
    if level is Consistency.LINEARIZABLE:
        return _find_nonlinearizable(operations, model, budget)
    if level is Consistency.EVENTUAL:
        return _find_disagreement(operations, model, budget)
    if level is Consistency.SEQUENTIAL:
        holds = _is_sequential(operations, model, budget)
    else:
        holds = _is_causal(operations, model, level, budget)
    return () if holds else operations


def _by_key(operations: Sequence[Operation], model: Model) -> list[list[Operation]]:
    if not model.by_key:
        return [list(operations)]
    groups: dict[Any, list[Operation]] = {}
    for operation in operations:
        groups.setdefault(operation.key, []).append(operation)
    return list(groups.values())


def _find_nonlinearizable(
    operations: Sequence[Operation], model: Model, budget: CheckBudget
) -> Sequence[Operation]:
    """A history is linearizable if the operations of each key are (Herlihy and Wing)."""
    searches = [_KeySearch(group, model) for group in _by_key(operations, model)]
    while searches:
        # Every key is searched, so that a difficult one does not hide a contradiction elsewhere.
        for each in searches:
            if suspects := each.run():
                return suspects
            budget.spend(sum(search.size for search in searches))
        searches = [each for each in searches if not each.is_legal]
    return ()


class _KeySearch:
    """The search for a legal order of the operations of one key."""

    def __init__(self, operations: Sequence[Operation], model: Model) -> None:
        self._operations, self._model = operations, model
        self._order, self._search = self._start(operations)
        self._stalled = 0
        """How many steps have led no further."""
        self._next_look = len(operations)
        self.is_legal = False

    def _start(self, operations: Sequence[Operation]) -> tuple[RealTimeOrder, OrderSearch]:
        focused, step = self._model.focused(_relevant(operations, self._model))
        order = RealTimeOrder(focused, self._model.kind)
        return order, OrderSearch(order, step, self._model.initial, self._model.reads)

    @property
    def size(self) -> int:
        """How many positions it remembers."""
        return self._search.size

    def run(self) -> Sequence[Operation]:
        """Search for a while; returns operations that have no legal order, if it finds such."""
        before = self._order.horizon(self._search.farthest)
        found = self._search.run(_SLICE)
        self.is_legal = found is True
        end = self._order.horizon(self._search.farthest)
        if self.is_legal or (found is None and (end > before or not self._is_time_to_look())):
            return ()
        # No order got any further than this, so what completed later need not have happened.
        reached = [each for each in self._operations if each.certain and each.completed <= end]
        return reached if found is False else self._look_back(reached)

    def _is_time_to_look(self) -> bool:
        """Looking back reads the whole history, so it is worth it only after as many steps."""
        self._stalled += _SLICE
        if self._stalled < self._next_look:
            return False
        self._next_look = 2 * self._stalled
        return True

    def _look_back(self, reached: list[Operation]) -> Sequence[Operation]:
        """The last few of the operations, if these contradict each other whatever came before.

        The search itself would have to try all orders of everything before.
        """
        reached.sort(key=lambda each: -each.completed)
        for size in _LAST:
            certain = reached[:size]
            _, search = self._start(_relax(certain, self._operations, self._model))
            if search.run(_SLICE) is False:
                return certain
        return ()


def _relax(
    certain: Sequence[Operation], operations: Iterable[Operation], model: Model
) -> list[Operation]:
    """A history where only the ``certain`` operations are certain to have happened."""
    kept = set(map(id, certain))
    others = [
        replace(each, outcome=Outcome.UNKNOWN)
        for each in operations
        if id(each) not in kept and not model.reads(each)
    ]
    return [*certain, *others]


def _relevant(operations: Sequence[Operation], model: Model) -> list[Operation]:
    """Leave out uncertain operations that cannot matter for linearizability.

    That is what began after everything certain had completed. What completed before anything
    certain began can only decide how that began; so of two such updates of a register to the same
    value, the first is enough: whatever follows the other can follow it, too.
    """
    certain = [each for each in operations if each.certain]
    begin = min((each.invoked for each in certain), default=inf)
    end = max((each.completed for each in certain), default=-inf)
    values = set()
    found = []
    for each in sorted(operations, key=lambda each: each.invoked):
        if model.reveals == "last" and each.completed < begin and not model.reads(each):
            value = each.value[1] if each.function == "cas" else each.value
            if value in values:
                continue
            if each.function != "cas":  # which may be impossible
                values.add(value)
        if each.invoked <= end:
            found.append(each)
    return found


def _is_sequential(operations: Sequence[Operation], model: Model, budget: CheckBudget) -> bool:
    """Try what is quick first: the search has to interleave all keys, and can take for ever."""
    try:
        if not _find_nonlinearizable(operations, model, budget.share(0.25)):
            return True
    except Undecided:
        pass
    for weaker in _SHORTCUTS[Consistency.SEQUENTIAL]:
        try:
            if not satisfies(operations, model, weaker, budget):
                return False
        except Undecided:
            pass
    return _has_session_order(operations, model, budget)


def _has_session_order(operations: Sequence[Operation], model: Model, budget: CheckBudget) -> bool:
    focused: list[Operation] = []
    steps: list[Step] = []
    places: dict[Any, int] = {}
    for place, group in enumerate(_by_key(operations, model)):
        useful, step = model.focused(group)
        focused += useful
        steps.append(step)
        places[group[0].key] = place

    def step_all(states: tuple[Any, ...], operation: Operation) -> Any:
        place = places[operation.key] if model.by_key else 0
        after = steps[place](states[place], operation)
        return after if after is ILLEGAL else (*states[:place], after, *states[place + 1 :])

    search = OrderSearch(
        SessionOrder(focused, model.kind), step_all, (model.initial,) * len(steps), model.reads
    )
    while (holds := search.run(_SLICE)) is None:
        budget.spend(search.size)
    return holds


def _is_causal(
    operations: Sequence[Operation], model: Model, level: Consistency, budget: CheckBudget
) -> bool:
    try:
        return satisfies(operations, model, level, budget)
    except Undecided as reason:
        # Sequential consistency implies every causal level, and needs no unique values.
        try:
            if _has_session_order(operations, model, budget):
                return True
        except Undecided:
            pass
        raise reason


def _find_disagreement(
    operations: Sequence[Operation], model: Model, budget: CheckBudget
) -> Sequence[Operation]:
    """Two reads that differ although all updates had completed before."""
    unclear = "" if operations else "there are no operations"
    for group in _by_key(operations, model):
        updates = [each for each in group if not model.reads(each)]
        uncertain = [each for each in updates if not each.certain]
        end = max((each.completed for each in updates if each.certain), default=-inf)
        last = {
            (each.process, each.function, each.value): each
            for each in sorted(group, key=lambda each: each.invoked)
            if each.invoked >= end and each.certain and not each.refused and model.reads(each)
        }
        if not last:
            unclear = f"no process reads {group[0].key!r} after its last update"
        different = {(each.function, each.value, each.result): each for each in last.values()}
        for pair in combinations(different.values(), 2):
            if (pair[0].function, pair[0].value) == (pair[1].function, pair[1].value):
                if not _can_follow(pair, uncertain, model):
                    return pair
                unclear = "an update of unknown outcome may have come between the last reads"
    if unclear:
        raise Undecided(unclear)
    return ()


def _can_follow(
    reads: tuple[Operation, Operation], uncertain: list[Operation], model: Model
) -> bool:
    """Whether uncertain updates may have changed the first result into the second, or back."""
    if not uncertain or model.reveals is None:
        return bool(uncertain)
    focused, step = model.focused([*reads, *uncertain])
    order = RealTimeOrder(focused, model.kind)
    return any(
        OrderSearch(order, step, each.result, model.reads).run(_SLICE) is not False
        for each in reads
    )


_SHORTCUTS = {Consistency.SEQUENTIAL: (Consistency.CM, Consistency.CCV)}
"""Weaker levels that are decided sooner: what contradicts them contradicts the level, too."""


class _Minimizer:
    """Finds the operations that a contradiction needs.

    An operation that it does not need becomes uncertain: it may have happened, or not. That can
    only remove contradictions, so what is left contradicts itself in the whole history, too.
    """

    def __init__(
        self,
        history: Sequence[Operation],
        suspects: Sequence[Operation],
        model: Model,
        level: Consistency,
        budget: CheckBudget,
    ) -> None:
        keys = {each.key for each in suspects}
        self._operations = [each for each in history if each.key in keys or not model.by_key]
        self._best = _newest_first(each for each in suspects if each.certain)
        """The smallest contradiction so far."""
        self._model, self._level, self._budget = model, level, budget
        self._is_minimal = True

    def run(self) -> Counterexample:
        """The necessary operations, and the updates that explain their results."""
        context: list[Operation] = []
        try:
            for level in _SHORTCUTS.get(self._level, ()):
                if self._is_enough(self._best, level):
                    self._reduce(level)
            self._is_minimal = True
            self._reduce(self._level)
            if self._model.reveals != "all":  # such results show their updates themselves
                context = self._find_context(self._best)
        except Undecided:  # out of time
            self._is_minimal = False
        return Counterexample(
            operations=tuple(reversed(self._best)),
            context=tuple(reversed(context)),
            minimal=self._is_minimal,
        )

    def _reduce(self, level: Consistency) -> None:
        size = 1  # the last few operations are usually enough, and much sooner checked than half
        while size < len(self._best) and not self._is_enough(self._best[:size], level):
            size *= 4
        self._best = _smallest(lambda kept: self._is_enough(kept, level), [], self._best, False)

    def _is_enough(self, certain: list[Operation], level: Consistency) -> bool:
        """Whether these operations contradict a level, whatever the others are."""
        found = self._contradicts(certain, self._operations, level)
        if found and len(certain) < len(self._best):
            self._best = _newest_first(certain)
        return found

    def _contradicts(
        self, certain: list[Operation], others: list[Operation], level: Consistency
    ) -> bool:
        if not certain:
            return False
        try:
            history = _relax(certain, others, self._model)
            return bool(_find_contradiction(history, self._model, level, self._budget))
        except Undecided, MemoryError:
            self._budget.spend()
            self._is_minimal = False
            return False

    def _find_context(self, needed: list[Operation]) -> list[Operation]:
        """The updates without which some operation would look unnecessary.

        Two reads in the wrong order can contradict each other wherever the two writes are; but
        without those, each read would be wrong on its own.
        """

        def explain(context: list[Operation]) -> bool:
            return not any(
                self._contradicts(
                    [other for other in needed if other is not each], [each, *context], self._level
                )
                for each in needed
            )

        history = _relax(needed, self._operations, self._model)
        if self._level is Consistency.LINEARIZABLE:
            history = _relevant(history, self._model)
        useful = {
            (each.process, each.invoked)
            for group in _by_key(history, self._model)
            for each in self._model.focused(group)[0]
            if not each.certain
        }
        updates = (each for each in self._operations if (each.process, each.invoked) in useful)
        return _smallest(explain, [], _newest_first(updates), True)


def _newest_first(operations: Iterable[Operation]) -> list[Operation]:
    """The first ones are kept if there is a choice, and a search gets stuck at the last ones."""
    return sorted(operations, key=lambda each: -each.invoked)


def _smallest(
    enough: Callable[[list[Operation]], bool],
    base: list[Operation],
    items: list[Operation],
    changed: bool,
) -> list[Operation]:
    """A minimal part of ``items`` that is enough together with ``base`` (QuickXplain, Junker 2004).

    All of them are enough; ``changed`` says whether ``base`` alone may be.
    """
    if not items or (changed and enough(base)):
        return []
    if len(items) == 1:
        return items
    first, second = items[: len(items) // 2], items[len(items) // 2 :]
    needed = _smallest(enough, base + first, second, True)
    return _smallest(enough, base + needed, first, bool(needed)) + needed

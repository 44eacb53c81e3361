"""However agents lived and whenever they are pruned, what was promised can be had back."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from typing import Any

from hypothesis import example, given, settings
from hypothesis import strategies as st

from consumers.retention import RetentionPolicy, make_plan
from consumers.retention.cache import RetentionCache
from consumers.retention.due import ExpiryPolicy
from consumers.retention.inventory import Followed
from headwater.config.checkpoint_policy import CheckpointPolicies, CheckpointPolicy
from tests.property.strategies import examples
from tests.support.pruning import Shelf, read_into

NAMES = st.sampled_from(["ada", "ben"])
NOBODY = st.just("")
STEPS = st.lists(
    st.one_of(
        # Each of these is committed by itself, so that chains grow, merge and are replaced.
        st.tuples(st.just("work"), NAMES, st.integers(1, 9)),
        st.tuples(st.just("work"), NAMES, st.integers(1, 9)),
        st.tuples(st.just("idle"), NAMES, st.integers(1, 5)),
        st.tuples(st.just("say"), NAMES, st.integers(1, 60)),
        st.tuples(st.just("mark"), NAMES, st.sampled_from(["automatic", "manual", "milestone"])),
        st.tuples(st.just("delete"), NAMES, st.just(0)),
        st.tuples(st.just("release"), NAMES, st.just(0)),
        st.tuples(st.just("fork"), NAMES, st.integers(1, 20)),
        st.tuples(st.just("wait"), NOBODY, st.integers(1, 40)),
        st.tuples(st.just("prune"), NOBODY, st.just(0)),
        st.tuples(st.just("prune at once"), NOBODY, st.just(0)),
    ),
    min_size=8,
    max_size=40,
)
PRUNE = ("prune", "", 0)
SPANS = st.sampled_from([0, 10, 50])
POLICIES = st.builds(
    lambda history, grace, keep, most, compress, listed: RetentionPolicy(
        history=timedelta(milliseconds=history),
        grace=timedelta(milliseconds=grace),
        checkpoints=CheckpointPolicies(
            default=CheckpointPolicy(
                keep=timedelta(milliseconds=keep),
                max_kept=most,
                compress_after=timedelta(milliseconds=compress),
            )
        ),
        listed=listed,
    ),
    SPANS,
    st.sampled_from([0, 5]),
    st.sampled_from([60, 500]),
    st.integers(1, 4),
    st.sampled_from([0, 20, 1000]),
    st.sampled_from([0, 2]),
)


def play(shelf: Shelf, policy: RetentionPolicy, steps: list[tuple[str, str, Any]]) -> int:
    """Take the steps; how much was promised, and held, in all."""
    promised = 0
    for kind, name, value in steps:
        if kind == "work":
            for number in range(value):
                shelf.say(name, str(number))
                shelf.commit()
        elif kind == "idle":
            for _ in range(value):
                shelf.write(name, "CHANGE")  # a version without a patch: it is in no increment
                shelf.commit()
        elif kind == "say":
            shelf.say(name, "x" * value)
        elif kind == "mark":
            shelf.say(name, "to be marked")
            shelf.mark(name, value)
        elif kind in ("delete", "release"):
            shelf.write(name, kind.upper())
        elif kind == "fork":
            # One that is put away again within the same commit leaves nothing but its event.
            shelf.fork(name, "fork", value)
            shelf.commit()
        elif kind == "wait":
            # What is committed together was written at about the same time.
            shelf.commit()
            shelf.now_ms += value
        else:
            if kind == "prune":
                shelf.commit()
            shelf.prune(policy)
            promised += shelf.check(policy)
    return promised


def deleted_after_pruning(*before):
    """A checkpoint and a deletion in one commit, after the earlier events have been pruned."""
    after = ("wait", "", 7), PRUNE, ("mark", "ben", "manual"), ("delete", "ben", 0)
    policy = RetentionPolicy(history=timedelta(0), grace=timedelta(0))
    return example(policy=policy, steps=[*before, *after])


@example(  # only events lead to the checkpoint, from an increment that a merge has replaced
    policy=RetentionPolicy(history=timedelta(0), grace=timedelta(0), listed=0),
    steps=[
        *[("work", "ada", 2), ("work", "ben", 2), ("idle", "ben", 3), ("wait", "", 1)],
        *[("mark", "ben", "automatic"), ("work", "ben", 1)],
    ],
)
@deleted_after_pruning(("delete", "ben", 0))
@deleted_after_pruning(("work", "ben", 1), ("release", "ben", 0))
@settings(max_examples=examples(150))
@given(policy=POLICIES, steps=STEPS)
def test_what_is_promised_is_there_after_pruning(
    policy: RetentionPolicy, steps: list[tuple[str, str, Any]]
) -> None:
    """Every young version, every checkpoint, every head and every fork; and a second pass finds
    nothing more to do.
    """
    with quiet():
        shelf = Shelf()
        play(shelf, policy, [*steps, ("prune", "", 0)])
        (part,) = shelf.prune(policy).partitions
        assert ([drop.keys for drop in part.drops], [h for h in part.holds if h.path]) == ([], [])
        shelf.check(policy)


@settings(max_examples=examples(60))
@given(policy=POLICIES, steps=STEPS)
def test_the_due_agents_give_the_same_plan_as_all(
    policy: RetentionPolicy, steps: list[tuple[str, str, Any]]
) -> None:
    """After each step, and while all periods end."""

    def summary(plan: Any, other_reasons: dict[str, int]) -> object:
        (part,) = plan.partitions
        reasons = Counter(plan.reasons) + Counter(other_reasons)
        return set(part.drops), set(part.holds), part.low_water, reasons

    ending = [step for ms in (5, 5, 10, 30, 10, 440) for step in (("wait", "", ms), PRUNE)]
    with quiet(), closing(RetentionCache()) as cache:
        shelf = Shelf()
        for step in (*steps, PRUNE, *ending):
            play(shelf, policy, [step]) if "prune" not in step[0] else shelf.prune(policy)
            read_into(cache, shelf)
            due, everything = Followed(position=shelf.followed.position), shelf.holdings(policy)
            for batch in cache.review(policy, ExpiryPolicy(), shelf.now_ms, forgets=True):
                for _, agent in batch:
                    due.add(agent)
            records = due.records(0, everything.events_start, everything.young)
            found, expected = (make_plan([r], policy, shelf.now_ms) for r in (records, everything))
            assert summary(found, cache.header.reasons) == summary(expected, {})


@contextmanager
def quiet() -> Iterator[None]:
    """What examples make the compactor complain of is no news."""
    logging.disable(logging.ERROR)
    try:
        yield
    finally:
        logging.disable(logging.NOTSET)

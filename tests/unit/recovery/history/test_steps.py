"""Time travel by step and label: among snapshots and events, and across restores and deletions."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from headwater import AsyncClient, Client
from headwater.errors import AgentNotFound, ConfigError, PointNotFound
from headwater.recovery.history.past import Missing
from headwater.recovery.history.steps import SearchBounds, find_step
from headwater.state.patch import SET, encode_patch
from headwater.testing import Harness
from streams.snapshots.strategy import ChainLength, Outweigh
from tests.property.strategies import examples
from tests.support.compaction import Author
from tests.support.pasts import MemoryLog, Truth, promised
from tests.support.rig import Rig

DEEDS = st.sampled_from(["step"] * 6 + ["say"] * 3 + ["commit"] * 4 + ["claim", "restore"])
HISTORIES = st.lists(st.tuples(DEEDS, st.integers(0, 5)), max_size=50)
STRATEGIES = st.sampled_from([Outweigh(), ChainLength(longest=2)])


def write(rig: Rig, author: Author, deeds: list[tuple[str, int]]) -> None:
    for deed, number in deeds:
        ops = [(SET, ["session_id"], "s"), (SET, ["step"], number)]
        match deed:
            case "commit":
                rig.commit()
            case "step":
                rig.take((author.key, author.change(*ops)))
            case "say":
                rig.take((author.key, author.say("text" * 20)))
            case "restore":
                rig.take((author.key, author.raw("RESTORE", encode_patch(ops))))
            case "claim":
                rig.take((author.key, author.claim()))
            case "delete":
                rig.take((author.key, author.raw("DELETE")))


def history(deeds: list[tuple[str, int]], strategy=None) -> Rig:
    rig, author = Rig(strategy or Outweigh()), Author("a")
    write(rig, author, [("claim", 0), ("step", 0), ("commit", 0), *deeds])
    return rig


def steps_of(rig: Rig) -> dict[int, int]:
    return {v: document["step"] for v, document in Truth.of(rig, b"a").documents.items() if v}


@given(HISTORIES, STRATEGIES)
@settings(max_examples=examples(100))
def test_a_step_is_the_newest_version_that_reached_it(deeds, strategy):
    rig = history(deeds, strategy)
    steps = steps_of(rig)
    starts = {step: version for version, step in steps.items() if steps.get(version - 1) != step}
    for step in range(7):
        past = MemoryLog(rig, b"a").past()
        if step in starts:
            assert find_step(past, step, SearchBounds()) == starts[step]
            went_back = min(steps[v] for v in steps if v >= starts[step]) < step
            assert len(past.warnings) == went_back
        else:
            with pytest.raises(Missing, match="nearest step"):
                find_step(past, step, SearchBounds())


@given(HISTORIES, STRATEGIES, st.integers(0, 60))
@settings(max_examples=examples(100))
def test_without_events_a_step_is_exact_or_has_a_warning(deeds, strategy, first):
    rig = history(deeds, strategy)
    log = MemoryLog(rig, b"a", min(first, rig.store.position().next_offset))
    steps = steps_of(rig)
    kept = dict(log.past().versions_back(lambda document: document["step"]))
    assert list(kept) == sorted(kept, reverse=True)
    assert kept.items() <= steps.items()
    assert promised(log) - {0} <= kept.keys()
    for step in set(kept.values()):
        past = log.past()
        version = find_step(past, step, SearchBounds())
        assert log.past().at_version(version).agent.document["step"] == step
        newest = max(each for each in kept if kept[each] == step)
        assert {steps[each] for each in range(version, newest + 1)} == {step}
        assert steps.get(version - 1) != step or "may have begun" in past.warnings[0]


def test_a_recent_step_reads_no_older_chain():
    def records_read(length: int) -> int:
        deeds = [deed for n in range(1, length + 1) for deed in (("step", n), ("commit", 0))]
        past = MemoryLog(history(deeds, ChainLength(longest=2)), b"a").past()
        assert find_step(past, length - 1, SearchBounds()) == length
        return past.reader.records + past.tail_records

    assert records_read(300) <= 2 * records_read(9)


def test_a_corrupt_snapshot_hides_no_step_that_the_events_have():
    rig = history([deed for n in range(1, 9) for deed in (("step", n), ("commit", 0))])
    for offset in rig.store.snapshots:
        log = MemoryLog(rig, b"a", broken={offset: b"junk"})
        assert [find_step(log.past(), n, SearchBounds()) for n in range(9)] == [*range(1, 10)]


def test_missing_versions_before_a_deletion_may_hide_an_earlier_agent():
    earlier = [("step", 1), ("commit", 0), ("delete", 0)]
    rig = history([*earlier, ("claim", 0), ("step", 2), ("delete", 0), ("commit", 0)])
    past = MemoryLog(rig, b"a", first=len(rig.store.events)).past()
    with pytest.raises(Missing):
        find_step(past, 1, SearchBounds(deletion=5))


@pytest.fixture
def harness() -> Iterator[Harness]:
    with Harness() as made:
        yield made


def walk(hw: Client, *steps: int, label: str = "") -> dict[int, int]:
    """Take two versions for each step; returns the first ones. The last version gets the label."""
    starts = {}
    with hw.agent("a") as agent:
        for step in steps:
            with agent.change() as state:
                state.step, state.status = step, f"step {step}"
            starts[step] = agent.version
            with agent.change() as state:
                state.messages.append(step)
        if label:
            agent.checkpoint("milestone", label=label)
    return starts


def test_all_clients_read_by_step_and_label(harness):
    hw = harness.hw
    starts = walk(hw, 0, 1, label="approved") | walk(hw, 2, label="approved") | walk(hw, 5)
    assert {step: hw.at("a", step=step).version for step in starts} == starts
    assert harness.at("a", step=1).state.messages == [0]
    assert harness.at("a", label="approved").state.messages == [0, 1, 2]
    assert asyncio.run(AsyncClient(hw).at("a", step=0)).version == 1
    assert asyncio.run(AsyncClient(hw).at("a", label="approved")).version == 6
    with pytest.raises(PointNotFound, match=r"steps are 2 \(version 5\) and 5 \(version 7\)"):
        hw.at("a", step=3)
    with pytest.raises(PointNotFound, match="its labels are 'approved'"):
        hw.at("a", label="Approved")


@pytest.mark.parametrize(
    "choice",
    [
        {},
        {"moment": 0, "step": 0},
        {"step": 1, "label": "x"},
        *({"step": step} for step in (True, -1, "x", 1.5)),
        *({"label": label} for label in ("", 1, b"x")),
    ],
)
def test_a_wrong_choice_is_refused(harness, choice):
    with pytest.raises(ConfigError):
        harness.at("a", **choice)


def test_after_a_restore_the_newest_branch_wins(harness):
    hw = harness.hw
    old = walk(hw, 1, 2, 3)
    hw.restore("a", old[1])
    new = walk(hw, 2)
    found = hw.at("a", step=2)
    assert (found.version, found.warnings) == (new[2], ())
    abandoned = hw.at("a", step=3)
    assert abandoned.version == old[3]
    assert "went back later, and was at step 1 at version 7" in abandoned.warnings[0]


def test_a_fork_has_only_its_own_past(harness):
    hw = harness.hw
    hw.fork("a", walk(hw, 1, 2, label="x")[2], "b")
    assert hw.at("b", step=2).version == 1
    with pytest.raises(PointNotFound, match=r"nearest step is 2"):
        hw.at("b", step=1)
    with pytest.raises(PointNotFound, match="none of its checkpoints has a label"):
        hw.at("b", label="x")


def readable(hw: Client) -> list[object]:
    found = []
    for choice in ({"step": 1}, {"label": "first"}, {"step": 7}, {"label": "second"}):
        with suppress(PointNotFound):
            hw.at("a", **choice)
            found += choice.values()
    return found


def test_steps_and_labels_are_those_of_the_newest_agent_with_the_id(harness):
    hw = harness.hw
    starts = walk(hw, 1, 2, label="first")
    hw.delete("a")
    assert readable(hw) == [1, "first"]
    hw.restore("a", starts[2])
    assert readable(hw) == [1, "first"]
    hw.delete("a")
    walk(hw, 7, label="second")
    assert readable(hw) == [7, "second"]
    hw.delete("a")
    assert readable(hw) == [7, "second"]


def test_an_erasure_leaves_no_step_or_label(harness):
    hw = harness.hw
    walk(hw, 1, 2, label="first")
    hw.delete("a", erase=True)
    for name, problem in (("a", "was erased"), ("unknown", "not in the log")):
        for choice in ({"step": 1}, {"step": 9}, {"label": "first"}):
            with pytest.raises(AgentNotFound, match=problem):
                hw.at(name, **choice)
    walk(hw, 7, label="second")
    assert readable(hw) == [7, "second"]
    with pytest.raises(PointNotFound, match=r"nearest step is 7 "):
        hw.at("a", step=3)

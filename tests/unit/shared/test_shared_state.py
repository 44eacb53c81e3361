"""Shared states over a log in memory: conflicts, and writes that come together."""

from __future__ import annotations

import asyncio
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from headwater.errors import (
    ChangeRejected,
    ConfigError,
    Conflict,
    InDoubt,
    TooLarge,
    Unavailable,
    Unprovable,
)
from headwater.producer.publish import head_follower
from headwater.producer.publish.group_commit import QueuedWrite
from headwater.recovery.followers.agent_log import AgentLog
from headwater.shared import (
    LAST_WRITER_WINS,
    MULTI_VALUE,
    AsyncSharedState,
    Custom,
    Resolution,
    SharedState,
    VersionOrder,
    VersionVector,
    compare,
    increment,
    merge,
)
from headwater.shared.conflicts import VERSIONS, FieldVersion
from headwater.shared.shared_log import SharedLog
from headwater.state.values.conversion import Types
from tests.support.memory_log import AGENT, MemoryProcess, memory_process

vectors = st.dictionaries(st.sampled_from("abc"), st.integers(1, 3)).map(VersionVector)
MIRRORED = {
    VersionOrder.BEFORE: VersionOrder.AFTER,
    VersionOrder.AFTER: VersionOrder.BEFORE,
    VersionOrder.EQUAL: VersionOrder.EQUAL,
    VersionOrder.CONCURRENT: VersionOrder.CONCURRENT,
}


def includes(one: VersionVector, other: VersionVector) -> bool:
    """Whether every write in the second is in the first."""
    return compare(one, other) in (VersionOrder.AFTER, VersionOrder.EQUAL)


@given(vectors, vectors, vectors)
def test_vectors_are_a_lattice(
    one: VersionVector, other: VersionVector, third: VersionVector
) -> None:
    """Comparison is a partial order, and a merge the least version that includes both."""
    assert compare(one, one) is VersionOrder.EQUAL
    assert compare(other, one) is MIRRORED[compare(one, other)]
    assert (compare(one, other) is VersionOrder.EQUAL) == (one == other)
    if includes(one, other) and includes(other, third):
        assert includes(one, third)
    merged = merge(one, other)
    assert merged == merge(other, one)
    assert merge(merged, third) == merge(one, merge(other, third))
    assert includes(merged, one) and includes(merged, other)
    assert includes(third, merged) == (includes(third, one) and includes(third, other))


@given(vectors, vectors, st.integers(1, 9))
def test_writes_that_have_not_seen_each_other_are_concurrent(
    one: VersionVector, other: VersionVector, least: int
) -> None:
    """And one that has seen another is after it."""
    mine, theirs = increment(one, "me", 7, least=least), increment(one, "you", 8)
    assert compare(one, mine) is VersionOrder.BEFORE
    assert compare(mine, theirs) is VersionOrder.CONCURRENT
    assert compare(increment(merge(mine, other), "you", 9), mine) is VersionOrder.AFTER
    assert (mine.at, merge(mine, theirs).at, mine.counters["me"] >= least) == (7, 8, True)


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Iterator[MemoryProcess]:
    """A process over an empty log."""
    with memory_process(monkeypatch) as made:
        yield made


Open = Callable[..., SharedState]


@pytest.fixture
def board(process: MemoryProcess) -> Open:
    """Opens the shared state as one of several processes does."""

    def open_(
        name: str,
        resolution: Resolution | Custom = LAST_WRITER_WINS,
        *,
        versions: bool = True,
        timeout_s: float = 60,
    ) -> SharedState:
        log = SharedLog(process.open_unclaimed, timeout_s)
        look = partial(process.log.recover_or_empty, AGENT)
        return SharedState(AGENT, log, look, name, resolution, versions)

    return open_


def test_a_transaction_changes_a_shared_state(process: MemoryProcess, board: Open) -> None:
    """Together with agents. Its write has a version, so that concurrent ones are found."""

    def replan(data: Any) -> int:
        data["plan"] = "b"
        return len(data)

    ann, bob = board("ann"), board("bob", MULTI_VALUE)
    bob.write(plan="a")
    with process.transaction() as tx:
        tx.change("order").status = "planned"
        assert ann.update(replan, transaction=tx) == 1
        assert bob.read() == {"plan": "a"}
        tx.change(AGENT)
    assert bob.write(plan="c") == ("plan",)
    assert bob.read_all() == {"plan": ["b", "c"]}
    assert process.log.recover_or_empty("order").state.status == "planned"
    with pytest.raises(Conflict), process.transaction() as tx:
        ann.update(replan, transaction=tx)
        bob.write(plan="e")
    assert ann.read() == {"plan": "e"}


def test_the_last_write_in_the_log_wins(board: Open) -> None:
    """A writer that has not read the other's is told, and needs no second try."""
    ann, bob = board("ann"), board("bob")
    assert ann.read() == {}
    assert ann.write(owner="ann", topic="water") == ()
    assert bob.write(owner="bob") == ("owner",)
    assert ann.write({"owner": "ann again"}) == ("owner",)
    assert bob.read() == {"owner": "ann again", "topic": "water"} == ann.read()
    assert bob.write(owner="bob", topic="sand") == ()
    assert ann.delete("topic") == ("topic",)
    assert ann.read() == {"owner": "bob"}


def test_all_concurrent_values_stay_until_they_were_read(board: Open) -> None:
    """A deletion removes only what its writer has read."""
    ann, bob, eve = (board(name, MULTI_VALUE) for name in ("ann", "bob", "eve"))
    ann.write(plan=["a"])
    assert bob.write(plan=["b"]) == ("plan",)
    assert bob.write(plan=["b", "c"]) == ("plan",)
    assert eve.read_all() == {"plan": [["a"], ["b", "c"]]}
    assert ann.write(plan=["d"]) == ("plan",)
    assert eve.read_all() == {"plan": [["b", "c"], ["d"]]}
    assert bob.delete("plan") == ("plan",)
    assert bob.read_all() == {"plan": [["d"]]}
    eve.read()
    assert ann.write(plan=["e"]) == ()
    assert eve.delete("plan") == ("plan",)
    assert eve.read_all() == {"plan": [["e"]]}
    assert eve.delete("plan") == ()
    assert ann.read_all() == {}


def test_a_function_resolves_conflicts(board: Open) -> None:
    """It gets the values, not the writes that were read before."""
    calls = []

    def longest(field: str, theirs: Any, mine: Any) -> Any:
        calls.append(field)
        return max(theirs, mine, key=len)

    ann, bob = board("ann", longest), board("bob", longest)
    ann.write(name="headwater", size=[1])
    assert bob.write(name="water", size=[1, 2]) == ("name", "size")
    assert ann.read() == {"name": "headwater", "size": [1, 2]}
    assert ann.write(name="hw") == ()
    assert calls == ["name", "size"]


def test_an_update_runs_again_on_the_newer_state(board: Open, process: MemoryProcess) -> None:
    """So that counters and sets need no types of their own."""
    boards = [board(f"p{number}") for number in range(3)]

    def count(data: Any) -> int:
        data["n"] = data.get("n", 0) + 1
        data.setdefault("by", set()).add(data["n"] % 5)
        return int(data["n"])

    results: list[int] = []

    def work(state: SharedState) -> None:
        results.extend(state.update(count) for _ in range(20))

    threads = [threading.Thread(target=work, args=(each,)) for each in boards for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(results) == list(range(1, 121))
    assert boards[0].read() == {"n": 120, "by": {0, 1, 2, 3, 4}}
    # A process makes the writes of its threads together.
    assert process.log.recover_or_empty(AGENT).version < 120


def test_what_an_update_returns_and_raises(board: Open) -> None:
    """Views of the state become copies; an error changes nothing, nor does it end other writes."""
    ann, bob = board("ann"), board("bob", MULTI_VALUE)
    ann.write(plan=[1])
    plan = ann.update(lambda data: data["plan"])
    assert type(plan) is list and plan == [1]
    marker = object()

    def fail(data: Any) -> None:
        data["lost"] = 1 // len(data["plan"][1:])

    assert ann.update(lambda data: marker) is marker
    with pytest.raises(ZeroDivisionError):
        ann.update(fail)
    ann.update(lambda data: data.clear())
    assert ann.read() == {}
    bob.update(lambda data: data.update(plan=[2]))
    assert ann.write(plan=[3]) == ("plan",)


def test_a_write_that_is_refused_fails_no_other_one(
    board: Open, process: MemoryProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Though they were to be sent together."""
    ann = board("ann")
    ann.write(n=0)
    monkeypatch.setattr(ann._log._session, "_max_state_bytes", 5000)
    owner = process.open()  # so that both writes wait
    with ThreadPoolExecutor(3) as threads:
        first = threads.submit(ann.write, n=1)
        others = [threads.submit(ann.write, {name: value}) for name, value in LARGE_AND_SMALL]
        owner.release()
    first.result()
    with pytest.raises(TooLarge):
        others[0].result()
    others[1].result()
    assert ann.read() == {"n": 1, "small": 1}


LARGE_AND_SMALL = (("large", "x" * 9000), ("small", 1))


def test_without_versions_the_last_write_wins_unseen(board: Open, process: MemoryProcess) -> None:
    """And nothing else is kept."""
    ann, bob = board("ann", versions=False), board("bob")
    bob.write(owner="bob", topic="sand", place="beach")
    assert ann.write(owner="ann") == ()
    ann.update(lambda data: data.update(topic="water"))
    assert list(process.log.recover_or_empty(AGENT).state.metadata[VERSIONS]) == ["place"]
    with pytest.raises(ConfigError, match="requires LAST_WRITER_WINS"):
        board("eve", MULTI_VALUE, versions=False)
    wrong: Any = "last"
    with pytest.raises(ConfigError, match="not 'last'"):
        board("eve", wrong)


def test_a_write_whose_report_is_lost_counts_once(board: Open, process: MemoryProcess) -> None:
    """The log says whether it was made; while the brokers do not answer, the caller waits."""
    ann = board("ann", timeout_s=0.5)
    ann.write(n=0)
    process.log.losing = True
    with pytest.raises(InDoubt, match="read"):
        ann.update(lambda data: data.update(n=data["n"] + 1))
    process.log.losing = False
    ann.update(lambda data: data.update(n=data["n"] + 10))
    assert ann.read() == {"n": 10}


def test_a_write_in_doubt_is_settled_before_the_next(board: Open, process: MemoryProcess) -> None:
    """Both count once, though their acknowledgements are lost for a while."""
    ann = board("ann", timeout_s=0.5)
    ann.write(n=0)

    def report_from_now_on() -> None:
        process.log.reporting = True

    process.log.reporting = False
    threading.Timer(0.1, report_from_now_on).start()
    ann.update(lambda data: data.update(n=data["n"] + 1))
    process.log.reporting = False
    with pytest.raises(InDoubt):
        ann.update(lambda data: data.update(n=data["n"] + 10))
    threading.Timer(0.1, report_from_now_on).start()
    ann.update(lambda data: data.update(n=data["n"] + 100))
    assert ann.read() == {"n": 111}


def test_a_writer_has_seen_its_own_values() -> None:
    """Of several in one change, too."""
    known = FieldVersion(vector=VersionVector({"me": 5, "you": 4}), others={"you": "a"})
    values = known.values("b")
    assert known.unseen(values, VersionVector(), "me") == {"you": "a"}
    assert known.unseen(values, VersionVector({"you": 4}), "she") == {"me": "b"}


def test_a_write_waits_while_the_state_is_owned(board: Open, process: MemoryProcess) -> None:
    """As it is for the moment of a restore."""
    ann = board("ann")
    owner = process.open()
    threading.Timer(0.1, owner.release).start()
    assert ann.write(n=1) == ()
    assert ann.read() == {"n": 1}


def test_async_writers(board: Open) -> None:
    """The same, off the event loop."""

    async def work() -> None:
        state = AsyncSharedState(board("ann", MULTI_VALUE))
        await asyncio.gather(*(state.write({f"f{n}": n}) for n in range(5)))
        assert await state.update(len) == 5
        await state.delete("f0", "f1")
        assert await state.read() == {"f2": 2, "f3": 3, "f4": 4}
        assert await state.read_all() == {"f2": [2], "f3": [3], "f4": [4]}

    asyncio.run(work())


def test_an_update_keeps_the_values_that_its_function_cannot_see(board: Open) -> None:
    """It sees the last one; the others go once their object has read them."""
    ann, bob, eve = (board(name, MULTI_VALUE) for name in ("ann", "bob", "eve"))
    ann.write(plan="north")
    bob.write(plan="south")
    eve.update(lambda data: data.update(plan=data["plan"] + "!"))
    assert eve.read_all() == {"plan": ["north", "south!"]}
    bob.update(lambda data: data.clear())
    assert eve.read_all() == {"plan": ["north"]}
    eve.update(lambda data: data.clear())
    assert eve.read_all() == {}


def test_a_write_after_a_deletion_that_was_not_seen_is_concurrent(board: Open) -> None:
    """Unless it is the writer's own."""
    ann, bob = board("ann"), board("bob")
    ann.write(plan="a", topic="t")
    assert bob.read() == {"plan": "a", "topic": "t"}
    ann.delete("plan")
    ann.update(lambda data: data.pop("topic"))
    assert ann.write(plan="b", topic="u") == ()
    ann.delete("plan", "topic")
    assert bob.write(plan="c") == ("plan",)
    assert bob.delete("topic") == ()


def test_a_write_whose_outcome_the_log_no_longer_tells_is_not_made_again(
    board: Open, process: MemoryProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Others have written since, and the records between were deleted."""
    ann, bob = board("ann", timeout_s=0.5), board("bob", timeout_s=0.5)
    ann.write(n=0)
    read = AgentLog.read_through
    failed: list[AgentLog] = []

    def read_late(follower: AgentLog, offset: int, own: Any) -> Any:
        if not failed:
            failed.append(follower)
            bob.write(topic="t")
            raise Unavailable("no answer")
        if follower in failed:
            raise Unprovable("deleted")
        return read(follower, offset, own)

    monkeypatch.setattr(AgentLog, "read_through", read_late)
    monkeypatch.setattr(head_follower, "_FAR", 0)
    with pytest.raises(InDoubt):
        ann.update(lambda data: data.update(n=data["n"] + 1))
    assert ann.read() == {"n": 1, "topic": "t"}


@pytest.mark.parametrize("versions", [True, False])
def test_calls_that_change_nothing_in_an_old_copy_see_the_log(board, process, versions):
    process.log.following = False  # or the copy would catch up by itself
    ann, bob = board("ann", versions=versions), board("bob", versions=versions)
    ann.write(stop=True, jobs=[])
    for again in (partial(ann.write, stop=True), lambda: ann.update(lambda d: d.update(stop=True))):
        bob.write(stop=False)
        again()
        assert bob.read()["stop"] is True
    bob.write(jobs=["job"])
    assert ann.update(lambda data: data["jobs"].pop()) == "job"
    bob.write(extra=1)
    ann.delete("extra")
    assert bob.read() == {"stop": True, "jobs": []}


def test_a_write_is_not_too_large_for_a_state_that_has_shrunk(board, monkeypatch):
    ann, bob = board("ann"), board("bob")
    ann.write(old="x" * 3000)
    monkeypatch.setattr(ann._log._session, "_max_state_bytes", 5000)
    bob.delete("old")
    ann.write(new="y" * 3000)
    assert list(bob.read()) == ["new"]


def test_a_resolved_value_is_resolved_again_until_it_was_read(board):
    ann, bob = (board(name, lambda _, *both: max(both)) for name in ("ann", "bob"))
    ann.write(bid=100)
    assert [bob.write(bid=bid) for bid in (5, 6, 200, 7)] == [("bid",)] * 4
    assert bob.read() == {"bid": 200}
    assert bob.write(bid=1) == ()


def test_a_resolver_may_change_its_arguments(board):
    """Though it is called again after a rival's write."""

    def both(_, theirs, mine):
        mine[:0] = theirs
        return mine

    ann, bob = board("ann", both), board("bob", both)
    ann.write(items=[1])
    bob.write(other=0)
    ann.write(items=[2])
    bob.write(items=[3])
    assert ann.read()["items"] == [2, 3]


def test_an_error_rests_only_on_writes_that_count(board):
    """The first write of the batch is too large, so the second must not have seen it."""
    ann = board("ann")
    ann.write(n=0)
    ann._log._session._max_state_bytes = 5000
    batch = [
        QueuedWrite(lambda state, _: state.data.update(large="x" * 9000), 0),
        QueuedWrite(lambda state, _: 1 // ("large" not in state.data), 0),
    ]
    for _ in batch:
        ann._log._commit([each for each in batch if not each.done])
    assert isinstance(batch[0].error, TooLarge)
    assert (batch[1].error, batch[1].result) == (None, 1)


def test_an_update_that_waits_for_itself_raises(board):
    ann, bob = board("ann"), board("bob")
    with pytest.raises(ChangeRejected, match="waits for this function"):
        ann.update(lambda _: ann.write(n=1))
    with pytest.raises(ChangeRejected, match="waits for this function"):
        ann.update(lambda _: bob.update(lambda _: ann.write(n=1)))
    assert ann.write(n=2) == ()


@pytest.mark.parametrize("text", ["multi-value", "MULTI_VALUE"])
def test_a_resolution_as_text(board, text):
    board("ann").write(plan="a")
    board("bob", text).write(plan="b")
    assert board("eve").read_all() == {"plan": ["a", "b"]}


def test_async_functions_are_refused(board):
    async def function(*_):
        return 1

    board("ann").write(n=0)
    bob = board("bob", function)
    for call in (partial(bob.update, function), partial(bob.write, n=1)):
        with pytest.raises(TypeError, match="async function"):
            call()
    assert bob.read() == {"n": 0}


def test_a_write_with_a_transaction_points_to_update(board, process):
    ann = board("ann")
    with pytest.raises(TypeError, match="use update"):
        ann.write(n=1, transaction=process.transaction())
    ann.write(transaction="t-17")
    assert ann.read() == {"transaction": "t-17"}


@dataclass
class Route:
    stops: list[str]


@pytest.mark.parametrize("name", ["route", 17])
def test_an_update_is_a_concurrent_write_whatever_it_changes(
    process: MemoryProcess, board: Open, name: Any
) -> None:
    """Also an object that it changes in place, and a field whose name is no text."""
    process.log.types = Types([Route])
    ann, bob = board("ann", MULTI_VALUE), board("bob", MULTI_VALUE)
    ann.write({name: Route([])})
    bob.update(lambda data: data[name].stops.append("north"))
    assert ann.write({name: Route(["south"])}) == (name,)
    assert len(ann.read_all()[name]) == 2


def test_an_oversized_write_is_not_copied(board: Open) -> None:
    """It may be larger than the memory that is left."""
    ann, large = board("ann"), [b"x" * (1 << 20)] * 100
    tracemalloc.start()
    try:
        with pytest.raises(TooLarge):
            ann.write(large=large)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()

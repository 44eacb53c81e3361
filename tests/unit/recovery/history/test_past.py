"""An agent's past: every version and moment, from whatever is left of snapshots and events."""

from __future__ import annotations

import pickle
from dataclasses import asdict, replace

import pytest
from confluent_kafka import Message
from hypothesis import example, given, settings
from hypothesis import strategies as st

from headwater.errors import InvalidState
from headwater.log.lifecycle.deletions import ERASES
from headwater.log.snapshots.chunks import decode_snapshot, seal
from headwater.recovery.history.past import Missing
from headwater.recovery.history.snapshots import last_of_each, newest_first
from headwater.state.diff import diff
from headwater.state.model import Document, new_document, state_hash
from headwater.state.patch import SET, encode_patch, whole_patch
from headwater.state.values import codec
from headwater.state.values.conversion import Types
from streams.snapshots.strategy import ChainLength, Outweigh, SnapshotStrategy
from tests.property.strategies import examples
from tests.support.compaction import Author
from tests.support.pasts import MemoryLog, Truth, check_all, check_broken, check_point
from tests.support.rig import Rig
from tests.support.runs import Run, expected, find_runs, name_of, read_runs

DEEDS = st.sampled_from(
    ["say"] * 10 + ["commit"] * 6 + ["claim", "release", "checkpoint", "restore", "large"] * 2
    + ["delete", "bad patch", "empty", "foreign", "restart"]
)  # fmt: skip
STRATEGIES: list[SnapshotStrategy] = [
    Outweigh(),
    Outweigh(factor=2.0, increments=3),
    ChainLength(longest=2),
]


def _record(author: Author, deed: str, number: int) -> bytes:
    if deed == "claim":
        return author.claim()
    if deed == "restore":
        return author.raw("RESTORE", encode_patch([(SET, ["data"], {"restored": number})]))
    if deed == "bad patch":
        return author.raw("CHANGE", bytes([number % 256, 0x93]))
    if deed == "empty":
        return author.raw("CHANGE")
    if deed == "long":
        return author.say(f"{number:2}" * 1000)
    if deed == "say":
        return author.say(str(number) * 20)
    return author.raw(deed.upper())


def perform(rig: Rig, author: Author, deeds: list[tuple[str, int]]) -> None:
    """Write and commit what the deeds say."""
    for deed, number in deeds:
        if deed == "commit":
            rig.commit()
        elif deed == "restart":
            rig.commit()
            rig.restart()
        elif deed == "foreign":
            rig.take((b"another", b"junk"))
        elif deed == "large":
            patch = encode_patch([(SET, ["data"], {"large": number})])
            rig.take_large(author, ("CHANGE", "RESTORE")[number % 2], patch)
        else:
            rig.take((author.key, _record(author, deed, number)))


@given(
    st.lists(st.tuples(DEEDS, st.integers(0, 60)), max_size=60),
    st.sampled_from(STRATEGIES),
    st.integers(0, 60),
)
@settings(max_examples=examples(120))
def test_every_version_of_any_history_is_what_the_log_says(
    deeds: list[tuple[str, int]], strategy: SnapshotStrategy, first: int
) -> None:
    """By version and by offset; with events gone the right state or none, and those promised."""
    rig, author = Rig(strategy, limit=3000), Author("a")
    rig.take((author.key, author.claim()))
    perform(rig, author, deeds)
    rig.commit()
    check_all(rig, author, first)


SOUND_DEEDS = st.sampled_from(["say", "long", "claim", "checkpoint", "restore", "large", "delete"])
REOPENED = [[("say", 1)], [("claim", 0)]]
DELETE = ("delete", 0)


@given(
    st.lists(st.lists(st.tuples(SOUND_DEEDS, st.integers(0, 60)), max_size=5), max_size=6),
    st.sampled_from(STRATEGIES),
)
@example([[("long", 1), ("long", 2), ("long", 3)]], STRATEGIES[0])
@example([[("say", 1)], [("claim", 0)], [("long", 1), ("long", 2), ("long", 3)]], STRATEGIES[0])
@example(
    [[("say", 1)], [("claim", 0)], [("restore", 1), ("say", 2), ("restore", 3)]], STRATEGIES[0]
)
@example([[("say", 1)], [("claim", 0)], [("large", 1), ("say", 2), ("large", 3)]], STRATEGIES[0])
@example([*REOPENED, [("say", 2), DELETE]], STRATEGIES[0])
@example([*REOPENED, [("large", 2), DELETE, ("claim", 0), ("say", 3)]], STRATEGIES[0])
@example([*REOPENED, [("restore", 1), ("say", 2), DELETE]], STRATEGIES[0])
@example([*REOPENED, [DELETE, ("claim", 0), ("say", 2), ("restore", 3)]], STRATEGIES[0])
@example([[DELETE], [("claim", 0), ("say", 1), DELETE]], STRATEGIES[0])
@settings(max_examples=examples(60))
def test_a_version_needs_no_event_of_an_earlier_commit(commits, strategy):
    """Retention deletes those, also claims that no snapshot includes."""
    rig, author = Rig(strategy), Author("a")
    rig.add(author, author.claim())
    firsts, deletions = [], []
    for deeds in commits:
        firsts.append(len(rig.store.events))
        for deed in [*deeds, ("commit", 0)]:
            deletions += [len(rig.store.events)] if deed[0] == "delete" else []
            perform(rig, author, [deed])
    truth = Truth.of(rig, author.key)
    stateless = {truth.offsets[offset][0] for offset in deletions}
    for first in firsts:
        past = MemoryLog(rig, author.key, first).past()
        for version in range(truth.offsets[first - 1][0] + 1, truth.agent.head.version + 1):
            if version not in stateless:
                try:
                    point = past.at_version(version)
                except Missing:
                    assert deletions
                    past.search()  # nothing refers to the snapshots of a deleted agent
                    point = past.at_version(version)
                check_point(truth, point, version)


@given(
    st.lists(st.lists(st.tuples(SOUND_DEEDS, st.integers(0, 60)), max_size=7), max_size=3),
    st.sampled_from(STRATEGIES),
)
@example([[("long", 1), ("long", 2), ("long", 3)]], STRATEGIES[0])
@example([*REOPENED, [("restore", 1), ("say", 2), ("restore", 3)]], STRATEGIES[0])
@example([[("say", 1), ("say", 2), DELETE]], STRATEGIES[0])
@example([[("large", 1), ("large", 2), ("restore", 3), ("restore", 4)]], STRATEGIES[0])
@example([[DELETE, DELETE, ("claim", 0), ("say", 1), DELETE, ("say", 2)]], STRATEGIES[0])
@settings(max_examples=examples(60))
def test_the_versions_of_a_commit_that_spans_hours_need_no_events(commits, strategy):
    """Retention deletes its first events while its last versions are still young."""
    rig, author = Rig(strategy), Author("a")
    rig.add(author, author.claim(), author.say("first"))
    author.now_ms = 7_200_000
    log, deletions = rig.store.events, []
    for deeds in commits:
        log.append(Message(offset=len(log), key=b"another", value=b"junk", timestamp=(1, 1)))
        for deed in [*deeds, ("commit", 0)]:
            deletions += [len(log)] if deed[0] == "delete" else []
            perform(rig, author, [deed])
    truth = Truth.of(rig, author.key)
    past = MemoryLog(rig, author.key, len(rig.store.events)).past()
    past.search()
    stateless = {truth.offsets[offset][0] for offset in deletions}
    for version in set(range(1, truth.agent.head.version + 1)) - stateless:
        check_point(truth, past.at_version(version), version)
    keys = [key for key, _ in rig.store.snapshots.values()]
    assert len(keys) == len(set(keys))


AGAIN = [("claim", 0), DELETE]


@given(
    st.lists(st.sampled_from([AGAIN, [("claim", 0)], [("commit", 0)], [("restart", 0)]])),
    st.sampled_from([[], [("say", 2)], [("restore", 2)], [("large", 3)]]),
)
@example([AGAIN], [])
@example([[("commit", 0)], AGAIN], [])
@example([[("restart", 0)], AGAIN, AGAIN], [("restore", 2)])
@settings(max_examples=examples(60))
def test_the_last_state_is_found_behind_repeated_deletions_without_events(between, successor):
    rig, author = Rig(STRATEGIES[0]), Author("a")
    rig.add(author, author.claim(), author.say("last"))
    deeds = [deed for each in between for deed in each]
    perform(rig, author, [DELETE, *deeds, ("claim", 0), *successor, ("commit", 0)])
    truth = Truth.of(rig, author.key)
    past = MemoryLog(rig, author.key, len(rig.store.events)).past()
    past.search()
    for version in range(1, 2 + deeds.count(DELETE)):
        check_point(truth, past.at_version(version), version)
    keys = [key for key, _ in rig.store.snapshots.values()]
    assert len(keys) == len(set(keys))


@pytest.mark.parametrize("last", [[], [DELETE], [("restore", 0)], [("long", 4), ("long", 5)]])
def test_a_commit_with_an_erasure_has_snapshots_only_for_the_successor(last):
    rig, author = Rig(STRATEGIES[0]), Author("a")
    rig.add(author, author.claim(), author.say("first"))
    older, first = set(rig.store.snapshots), len(rig.store.events)
    erasure = author.say("secret"), author.raw("DELETE", ERASES)
    rig.take(*((author.key, value) for value in erasure))
    perform(rig, author, [("claim", 0), ("long", 1), ("long", 2), *last, ("commit", 0)])
    truth = Truth.of(rig, author.key)
    for offset in older:  # as retention does
        del rig.store.snapshots[offset]
    past = MemoryLog(rig, author.key, first + len(erasure)).past()
    past.search()
    assert min(chain.first for chain in past.chains()) == 3
    assert len(rig.store.snapshots) == sum(len(chain.pointers) for chain in past.chains())
    for version in range(4, truth.agent.head.version + 1):
        check_point(truth, past.at_version(version), version)


def _damaged(rig: Rig, places: list[int]) -> dict[int, bytes | None]:
    """What stands in place of some snapshots: nothing, rubbish, or a payload with a bit flipped."""
    broken: dict[int, bytes | None] = {}
    offsets = sorted(rig.store.snapshots)
    for place in places if offsets else ():
        offset = offsets[place % len(offsets)]
        value = rig.store.snapshots[offset][1]
        snapshot = decode_snapshot(value or b"")
        payload = bytearray(snapshot.payload)
        payload[place % len(payload)] ^= 1 + place % 127
        fields = {name: getattr(snapshot, name) for name in snapshot.__struct_fields__}
        flipped = seal(type(snapshot)(**fields | {"payload": bytes(payload)})).value()
        broken[offset] = [None, b"rubbish", flipped][place % 3]
    return broken


@given(
    st.lists(st.tuples(DEEDS, st.integers(0, 60)), min_size=10, max_size=60),
    st.lists(st.integers(0, 500), min_size=1, max_size=6),
    st.sampled_from(STRATEGIES),
    st.integers(0, 60),
)
@settings(max_examples=examples(120))
def test_broken_snapshots_never_lead_to_a_wrong_state(
    deeds: list[tuple[str, int]], places: list[int], strategy: SnapshotStrategy, first: int
) -> None:
    """Flipped bits, rubbish and holes: the events or older snapshots prove it, or nothing does."""
    rig, author = Rig(strategy, limit=3000), Author("a")
    rig.take((author.key, author.claim()))
    perform(rig, author, deeds)
    rig.commit()
    broken = _damaged(rig, places)
    assert check_broken(rig, author.key, broken, 0) == 0, "with all events nothing is lost"
    check_broken(rig, author.key, broken, min(first, rig.store.position().next_offset))


def test_an_older_chain_stands_in_for_a_broken_full_snapshot() -> None:
    """What a chain was ended with leads to where the next begins, without any event."""
    rig, author = Rig(ChainLength(longest=1)), Author("a")
    rig.add(author, author.claim(), author.say("1"))
    for number in range(2, 12):
        rig.add(author, author.say(str(number)))
    log = MemoryLog(rig, author.key, first=len(rig.store.events))
    first = rig.chain("a")[0]
    flipped = bytearray(rig.value(first.offset))
    flipped[-1] ^= 1
    log.broken = {first.offset: bytes(flipped)}
    past = log.past()
    found = past.at_version(first.to_version)
    assert found.agent.document["messages"][-1] == str(first.to_version)
    assert past.newest().version == 11
    assert any("checksum" in warning for warning in past.warnings)
    assert check_broken(rig, author.key, log.broken, log.first) == 0


def test_events_that_are_gone_are_noticed() -> None:
    """What is left counts only where a record that was admitted proves that nothing is missing."""
    rig, author, other = Rig(), Author("a"), Author("b")
    rig.take((other.key, other.claim()), (author.key, author.claim()))
    rig.take(*[(author.key, author.say(text)) for text in ("1", "2", "3")])
    rig.commit()
    # Only another agent's event is gone: the first record here proves that.
    log = MemoryLog(rig, author.key, 1, dict.fromkeys(rig.store.snapshots))
    assert log.past().at_version(2).agent.document["messages"] == ["1", "2"]
    # Its claim is gone, too: what is behind it extends nothing that is known.
    log.first = 2
    with pytest.raises(Missing):
        log.past().at_version(2)
    with pytest.raises(Missing):
        log.past().at_offset(3)


def test_snapshots_of_a_deleted_agent_are_found_by_looking_at_all() -> None:
    """No index entry leads to them any more, and their own keys say how they hang together."""
    rig, author = Rig(ChainLength(longest=2)), Author("a")
    rig.add(author, author.claim(), author.say("1"))
    for number in range(2, 9):
        rig.add(author, author.say(str(number)))
    rig.add(author, author.raw("DELETE"))
    log = MemoryLog(rig, author.key, first=len(rig.store.events))
    past = log.past()
    with pytest.raises(Missing):
        past.at_version(5)
    assert past.search()
    for version in range(1, 9):
        found = past.at_version(version).agent.document["messages"]
        assert found == [str(n) for n in range(1, version + 1)]
    assert not past.search()


def test_a_state_that_is_held_by_itself_must_be_the_one_that_is_meant() -> None:
    """A full snapshot outside of every chain counts if checksum and known hash are right."""
    rig, author = Rig(), Author("a")
    rig.add(author, author.claim(), author.say("1"))
    (pointer,) = rig.chain("a")
    log = MemoryLog(rig, author.key)
    found = decode_snapshot(rig.value(pointer.offset)).state_hash
    assert log.past().held(pointer, found).agent.document["messages"] == ["1"]
    with pytest.raises(InvalidState, match="is not the checkpoint"):
        log.past().held(pointer, bytes(32))
    log.broken = {pointer.offset: rig.value(pointer.offset)[:-1] + b"!"}
    with pytest.raises(InvalidState, match="checksum"):
        log.past().held(pointer, None)


def test_snapshots_are_listed_with_the_state_that_they_lead_to() -> None:
    """Newest first, through all chains: step, records to read, and what each is an increment of."""
    rig, author = Rig(ChainLength(longest=2)), Author("a")
    rig.add(author, author.claim(), author.say("1"))
    for number in range(2, 9):
        rig.add(author, author.say(str(number)))
    log = MemoryLog(rig, author.key)
    found = list(newest_first(log.past()))
    assert [info.version for info in found] == sorted((i.version for i in found), reverse=True)
    truth = Truth.of(rig, author.key)
    for info in found:
        assert (info.status, info.step) == ("busy", truth.documents[info.version]["step"])
        assert (info.base_id is None) == (info.kind == "full") == (info.records == 1)
        if info.changes is not None:
            assert info.changes.new_messages
    assert {"full", "incremental"} == {info.kind for info in found}


def test_a_listing_decodes_messages_only_when_they_are_read(monkeypatch) -> None:
    """Neither those of a full snapshot, nor those of an increment."""
    rig, author, sizes = Rig(ChainLength(longest=2)), Author("a"), []
    rig.add(author, author.claim(), author.say("1" * 5000))
    rig.add(author, author.say("2" * 5000), author.raw("CHANGE", b"\x91\x93"))
    past, decode = MemoryLog(rig, author.key).past(), codec._decode
    monkeypatch.setattr(codec, "_decode", lambda data: sizes.append(len(data)) or decode(data))
    increment, full = newest_first(past)
    assert (full.status, increment.status, increment.error) == ("busy", "busy", None)
    assert increment.changes.description.endswith("1 new message")
    assert max(sizes) < 100

    messages = increment.changes.new_messages
    plain = (Truth.of(rig, author.key).documents[2]["messages"][-1],)
    assert messages == plain == messages and repr(messages) == repr(plain)
    assert pickle.loads(pickle.dumps(increment)) == increment
    assert asdict(increment)["changes"]["new_messages"] == plain
    types = Types.any()
    assert types.load(types.store(increment)[0]) == increment


def test_a_listing_names_a_damaged_snapshot_and_those_after_it() -> None:
    """They have no status."""
    rig, author = Rig(ChainLength(longest=5)), Author("a")
    rig.add(author, author.claim(), author.say("1"))
    for text in "23":
        rig.add(author, author.say(text))
    log = MemoryLog(rig, author.key)
    offset = log.past().entry.snapshots[1].offset
    log.broken = {offset: rig.value(offset)[:-1] + b"!"}
    found = [(info.status, "checksum" in (info.error or "")) for info in newest_first(log.past())]
    assert found == [(None, True), (None, True), ("busy", False)]


def test_of_each_session_the_last_are_listed() -> None:
    """So many of each, or of one alone."""
    rig, author = Rig(ChainLength(longest=2)), Author("a")
    rig.add(author, author.claim(), author.say("1"))
    for number in range(2, 9):
        rig.add(author, author.say(str(number)))
    found = list(newest_first(MemoryLog(rig, author.key).past()))
    mixed = [replace(info, session_id=f"s-{number % 2}") for number, info in enumerate(found)]
    assert last_of_each(mixed, None, 2) == mixed[:4]
    assert last_of_each(mixed, "s-1", 2) == [mixed[1], mixed[3]]
    assert last_of_each(mixed, "other", 2) == []


def test_chains_that_retention_has_deleted_are_not_listed() -> None:
    """The current chain is listed however old it is; others for some time after their end."""
    rig, author = Rig(ChainLength(longest=2)), Author("a")
    rig.add(author, author.claim(), author.say("1"))
    for number in range(2, 9):
        rig.add(author, author.say(str(number)))
    past = MemoryLog(rig, author.key).past()
    found = list(newest_first(past))
    assert list(newest_first(past, found[-1].created_at.timestamp())) == found
    later = found[0].created_at.timestamp() + 3600
    assert list(newest_first(past, later)) == found[: len(rig.chain("a"))]


def _steps(index: int, run: Run) -> list[Document]:
    """The states that a recorded run goes through: the last as the file says, each before it as
    far as its messages go.
    """
    last = expected(index, run)
    steps = []
    for count in range(1, len(run["traj"]) + 1):
        part = {**run, "traj": run["traj"][:count]}
        status = "done" if count == len(run["traj"]) else "working"
        steps.append({**expected(index, part), "status": status})
    assert steps[-1] == last
    return steps


def _play(
    index: int, run: Run, strategy: SnapshotStrategy, every: int
) -> tuple[Rig, Author, list[Document]]:
    """A run's changes, restores to its middle on the way, and a commit after ``every`` changes."""
    rig, author = Rig(strategy), Author(name_of(index))
    rig.take((author.key, author.claim()))
    model, now = [new_document()], new_document()
    for number, document in enumerate(_steps(index, run), 1):
        rig.take((author.key, author.raw("CHANGE", encode_patch(diff(now, document)))))
        model.append(document)
        now = document
        if number % 7 == 0:
            now = model[len(model) // 2]
            if number % 2:
                rig.take_large(author, "RESTORE", whole_patch(now))
            else:
                rig.take((author.key, author.raw("RESTORE", whole_patch(now))))
            model.append(now)
        if number % every == 0:
            rig.commit()
    rig.commit()
    return rig, author, model


@pytest.mark.long
def test_every_version_of_the_recorded_runs_is_what_the_file_says() -> None:
    """All agents, with restores on the way; from all that there is, and from snapshots alone."""
    for index, run in enumerate(read_runs(find_runs())):
        rig, author, model = _play(index, run, STRATEGIES[index % len(STRATEGIES)], 1 + index % 4)
        name = author.agent_id
        for first in (0, len(rig.store.events)):
            log, reached = MemoryLog(rig, author.key, first), 0
            least = 0 if first == 0 else rig.chain(name)[0].to_version
            for version, document in enumerate(model):
                if version >= least:
                    point = log.past().at_version(version)
                    found = state_hash(name, point.agent.document)
                    assert found == state_hash(name, document), f"{name} at version {version}"
                    reached += 1
            assert reached == len(model) - least

"""Retention's plan, rule by rule, on records made by hand."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest
from confluent_kafka import Message

from consumers.retention import (
    RetentionPlan,
    RetentionPolicy,
    make_plan,
)
from consumers.retention.chains import chains_of, count, minus, redundant, union
from consumers.retention.due import outlook_of
from consumers.retention.inventory import Followed, snapshot_update
from consumers.retention.live_records import (
    HELD,
    UNREADABLE,
    CheckpointStateRecord,
    LiveCheckpoint,
    LiveIndexEntry,
    LiveSnapshot,
    PartitionRecords,
)
from consumers.retention.plan import Deleted, count_losses, staying
from headwater.backup.pin import BackupPin, decode_pin, encode_pin
from headwater.config import Config
from headwater.config.checkpoint_policy import CheckpointPolicies, CheckpointPolicy
from headwater.errors import ConfigError, UndecodableRecord
from headwater.log.checkpoints import checkpoint_key, held_id, state_key
from headwater.log.lifecycle.deletions import Deletion
from headwater.log.snapshots.full_and_incremental import FULL, INCREMENTAL, snapshot_key
from headwater.producer.publish.markers import new_note

HOUR = 3_600_000
NOW = 1000 * HOUR
OLD, YOUNG = NOW - 100 * HOUR, NOW - HOUR


def pinned(events: int, snapshots: int, checkpoints: int, expires_at: int = NOW + 1) -> BackupPin:
    """The progress of a backup."""
    return BackupPin(
        events=events,
        snapshots=snapshots,
        checkpoints=checkpoints,
        complete_at=OLD,
        expires_at=expires_at,
    )


def stored(
    offset: int, low: int, high: int | None = None, at: int = OLD, **more: Any
) -> LiveSnapshot:
    """A snapshot of agent a: a full one at ``low``, or an increment up to ``high``."""
    kind = more.pop("kind", FULL if high is None else INCREMENTAL)
    name = more.pop("agent_id", "a")
    key = snapshot_key(name, low, low if high is None else high)
    return LiveSnapshot(
        key=held_id(name, low) if kind == HELD else key,
        agent_id=name,
        kind=kind,
        offset=offset,
        written_at=at,
        size=100,
        from_version=low,
        to_version=low if high is None else high,
        events_offset=10 * (low if high is None else high),
        **more,
    )


def marked(
    name: str, version: int, at: int = YOUNG, type_: str = "manual", **more: Any
) -> LiveCheckpoint:
    """A checkpoint of agent a."""
    return LiveCheckpoint(
        key=checkpoint_key("a", name),
        agent_id="a",
        checkpoint_id=name,
        type=type_,
        version=version,
        sequence=version,
        offset=version,
        made_at=at,
        size=10,
        **more,
    )


def holdings(*records: LiveSnapshot, version: int = 9, **more: Any) -> PartitionRecords:
    """A partition in which the index of agent a lists the offsets of ``listed``."""
    listed = tuple(more.pop("listed", ()))
    entry = LiveIndexEntry(version=version, offsets=listed, written_at=more.pop("indexed_at", OLD))
    given: dict[str, Any] = {"partition": 0, "index": {"a": entry}, "position": 500, "young": 400}
    return PartitionRecords(snapshots={r.key: r for r in records}, **(given | more))


def gone(plan: RetentionPlan) -> set[str]:
    """The keys that go, without the agent's id where it is a."""
    keys = [key for part in plan.partitions for drop in part.drops for key in drop.keys]
    return {key.decode().removeprefix("a\0") for key in keys}


def planned(
    *parts: PartitionRecords, policy: RetentionPolicy | None = None, **more: Any
) -> RetentionPlan:
    """The plan."""
    return make_plan(parts, policy or RetentionPolicy(), NOW, **more)


TWO_CHAINS = (stored(0, 1), stored(1, 1, 3), stored(2, 3, 5), stored(3, 5, at=OLD + HOUR))


def test_a_chain_goes_once_what_replaced_it_is_old() -> None:
    """It is the age of the chain that took its place which counts."""
    assert gone(planned(holdings(*TWO_CHAINS, listed=[3]))) == {"1-1", "1-3", "3-5"}
    young = (*TWO_CHAINS[:3], stored(3, 5, at=YOUNG))
    assert gone(planned(holdings(*young, listed=[3]))) == set()


def test_what_the_index_lists_stays_however_old() -> None:
    """And so does everything of an agent that the index does not know, or knows better."""
    assert gone(planned(holdings(*TWO_CHAINS, listed=[0, 1, 2, 3]))) == set()
    assert gone(planned(holdings(*TWO_CHAINS, listed=[3], index={}))) == set()
    assert gone(planned(holdings(*TWO_CHAINS[:3], listed=[77]))) == set()


def test_what_a_deleted_agent_had_goes_a_day_after() -> None:
    """Its index entry, which lists nothing, says when that was."""
    assert gone(planned(holdings(*TWO_CHAINS[:3]))) == {"1-1", "1-3", "3-5"}
    assert gone(planned(holdings(*TWO_CHAINS[:3], indexed_at=YOUNG))) == set()


def test_increments_that_another_took_in_go_after_the_grace() -> None:
    """Not the ones at its ends, and not as long as somebody may be about to read them."""
    just = stored(4, 1, 5, at=NOW - 60_000)
    records = (stored(0, 1), stored(1, 1, 3), stored(2, 3, 5), stored(3, 5, 6))
    assert gone(planned(holdings(*records, just, listed=[0, 4, 3]))) == set()
    merged = stored(4, 1, 5, at=NOW - HOUR)
    policy = RetentionPolicy(listed=0)
    found = planned(holdings(*records, merged, listed=[0, 4, 3]), policy=policy)
    assert gone(found) == {"1-3", "3-5"}
    vague = stored(4, 1, 5, at=NOW - HOUR, exact=False)
    assert gone(planned(holdings(*records, vague, listed=[0, 4, 3]), policy=policy)) == set()


def test_the_last_ten_of_a_session_stay_listed_for_a_day() -> None:
    """Though others hold the same."""
    small = [stored(n, n, n + 1, at=YOUNG, session_id="s") for n in range(1, 15)]
    merged = stored(20, 1, 15, at=YOUNG, session_id="s")
    part = holdings(stored(0, 1), *small, merged, listed=[0, 20], version=15)
    assert gone(planned(part)) == {f"{n}-{n + 1}" for n in range(1, 6)}


def test_a_checkpoint_keeps_its_chain_until_it_has_a_state_of_its_own() -> None:
    """And the beginnings of all later chains, through which it is found."""
    chains = (*TWO_CHAINS, stored(4, 5, 7), stored(5, 7, at=OLD + 2 * HOUR))
    mark = marked("c", 4, at=NOW - 60_000)
    part = holdings(*chains, listed=[5], checkpoints={mark.key: mark})
    assert gone(planned(part)) == {"5-7"}
    late = marked("c", 4, at=NOW - 2 * HOUR)
    part = holdings(*chains, listed=[5], checkpoints={late.key: late})
    plan = planned(part)
    (hold,) = plan.partitions[0].holds
    assert [record.offset for record in hold.path] == [0, 1, 2]
    assert gone(plan) == {"1-1", "1-3", "3-5", "5-5", "5-7"}
    assert gone(planned(part, cannot=frozenset([late.key]))) == {"5-7"}


def test_a_held_state_lives_as_long_as_its_checkpoint() -> None:
    """Record and pointer go with it; one that somebody gave up goes at once."""
    own = stored(8, 4, kind=HELD)
    state = CheckpointStateRecord(
        key=state_key("a", "c"), agent_id="a", checkpoint_id="c", version=4, held_at=OLD,
        offset=8, size=10,
    )  # fmt: skip
    live = marked("c", 4)
    kept: dict[str, Any] = {
        "checkpoints": {live.key: live},
        "states": {state.key: state},
        "listed": [3],
    }
    assert gone(planned(holdings(TWO_CHAINS[3], own, **kept))) == set()
    given_up = marked("c", 4, deleted=True)
    kept["checkpoints"] = {given_up.key: given_up}
    assert gone(planned(holdings(TWO_CHAINS[3], own, **kept))) == {"c", "c\0state", "4-4\0c"}


def test_two_checkpoints_of_one_version_share_a_state() -> None:
    """It stays for the one when the other goes."""
    own = stored(8, 4, kind=HELD)
    live, dead = marked("c", 4), marked("d", 4, deleted=True)
    part = holdings(TWO_CHAINS[3], own, listed=[3], checkpoints={live.key: live, dead.key: dead})
    plan = planned(part)
    assert gone(plan) == {"d"}
    assert [hold.held for hold in plan.partitions[0].holds] == [own]


def test_which_checkpoints_go_first() -> None:
    """Automatic ones, then emergency ones, then the rest; the newest never by number."""
    kinds = ["manual", "automatic", "emergency", "milestone", "automatic", "automatic"]
    marks = [marked(str(n), n, type_=kind) for n, kind in enumerate(kinds)]

    def left(most: int) -> str:
        kept = staying(marks, CheckpointPolicy(max_kept=most), NOW)
        return "".join(each.checkpoint_id for each in kept)

    assert [left(most) for most in range(6, 0, -1)] == [
        "012345", "02345", "0235", "0235", "035", "35",
    ]  # fmt: skip
    old = marked("x", 9, at=NOW - 8 * 24 * HOUR, type_="milestone")
    assert staying([old], CheckpointPolicy(limits_on_requested=("keep",)), NOW) == []


@pytest.mark.parametrize("knows_version", [True, False])
def test_milestones_of_triggers_go_before_requested_checkpoints(knows_version: bool) -> None:
    """The ids are spelled out, because stored checkpoints of all releases have this form."""
    requested = [
        marked(new_note(kind, "", None, n if knows_version else None).id, n, type_=kind)
        for n, kind in enumerate(["milestone", "manual", "emergency"])
    ]
    by_policy = [
        marked(f"{kind}-{n}", n, type_=kind)
        for n, kind in enumerate(["milestone", "automatic", "milestone", "milestone"], 3)
    ]

    def left(most: int) -> str:
        kept = staying([*requested, *by_policy], CheckpointPolicy(max_kept=most), NOW)
        return "".join(str(each.version) for each in kept)

    assert [left(most) for most in range(6, 0, -1)] == [
        "012356", "01256", "0126", "0126", "016", "16",
    ]  # fmt: skip


def test_an_automatic_checkpoint_displaces_no_requested_one():
    policy = CheckpointPolicy(limits_on_requested=("max_kept",))
    requested = [marked(f"m{n}", n, type_="manual") for n in range(policy.max_kept)]
    kept = requested
    for version in range(30, 33):
        newest = marked(f"automatic-{version}", version, type_="automatic")
        kept = staying([*kept, newest], policy, NOW)
        assert kept == [*requested, newest]
    another = marked("m40", 40, type_="manual")
    assert staying([*kept, another], policy, NOW) == [*requested[1:], another]


LAST_MONTH = NOW - 30 * 24 * HOUR


def with_checkpoints(*marks: LiveCheckpoint, **more: Any) -> PartitionRecords:
    return holdings(*TWO_CHAINS, listed=[3], checkpoints={c.key: c for c in marks}, **more)


def lost(part: PartitionRecords, **more: Any) -> set[str]:
    return gone(planned(part, **more)) & {c.checkpoint_id for c in part.checkpoints.values()}


def deleted(version: int, at: int, policy: bytes = b"") -> dict[str, Deletion]:
    place = {"version": version, "epoch": 1, "sequence": version, "hash": b""}
    return {"a": Deletion(agent_id="a", erases=False, at=at, policy=policy, **place)}


def test_the_default_limits_neither_delete_nor_count_requested_checkpoints():
    requested = [marked(f"manual-{n}", n, LAST_MONTH) for n in range(25)]
    requested.append(marked("milestone-25-ab", 25, LAST_MONTH, "milestone"))
    expired = [
        marked(f"{kind}-26", 26, LAST_MONTH, kind)
        for kind in ("automatic", "milestone", "emergency")
    ]
    young = [marked(f"automatic-{n}", n, type_="automatic") for n in range(30, 52)]
    kept = staying([*requested, *expired, *young], CheckpointPolicy(), NOW)
    assert kept == [*requested, *young[2:]]


@pytest.mark.parametrize(
    ("configured", "own", "expected"),
    [
        ({}, b"", 0),
        ({"interval": "1m", "a*": {"compression": "gzip"}}, b'{"enabled": false}', 0),
        ({"b*": {"keep": "7d"}}, b"", 0),
        ({"keep": "7d"}, b"", 25),
        ({"keep": "7d", "a*": {"interval": "1m"}}, b'{"enabled": false}', 25),
        ({"a*": {"max_kept": 20}}, b"", 5),
        ({}, b'{"keep": "604800.000000"}', 25),
        ({}, b'{"keep": "7776000.000000"}', 0),
        ({}, b'{"max_kept": 20}', 5),
    ],
)
def test_a_limit_that_was_set_applies_even_if_it_equals_the_default(configured, own, expected):
    policies = Config(bootstrap_servers="none:1", checkpoints=configured).checkpoints
    marks = (marked(f"m{n}", n, LAST_MONTH) for n in range(25))
    part = with_checkpoints(*marks, policies={"a": own})
    assert len(lost(part, policy=RetentionPolicy(checkpoints=policies))) == expected


def test_a_copy_of_a_policy_knows_which_limits_were_set():
    assert replace(CheckpointPolicy(), enabled=False).limits_on_requested == ()
    assert replace(CheckpointPolicy(), max_kept=5).limits_on_requested == ("max_kept",)
    limited = CheckpointPolicy(limits_on_requested=("keep",))
    assert replace(limited, enabled=False).limits_on_requested == ("keep",)
    assert limited != CheckpointPolicy()


def test_requested_checkpoints_go_with_the_last_version_of_their_deleted_agent():
    marks = marked("old", 3, LAST_MONTH), marked("young", 4), marked("next", 7, LAST_MONTH)
    assert lost(with_checkpoints(*marks, deletions=deleted(6, YOUNG))) == set()
    assert lost(with_checkpoints(*marks, deletions=deleted(6, OLD))) == {"old"}


def test_the_policy_of_a_deleted_agent_keeps_its_checkpoints_as_long_as_its_last_version():
    policies = Config(bootstrap_servers="none:1", checkpoints={"keep": "7d"}).checkpoints
    marks = marked("old", 3, LAST_MONTH), marked("next", 7, LAST_MONTH)
    for at, expected in ((YOUNG, {"next"}), (OLD, {"old", "next"})):
        part = with_checkpoints(*marks, deletions=deleted(6, at, b'{"keep": "90d"}'))
        assert lost(part, policy=RetentionPolicy(checkpoints=policies)) == expected


def test_retention_is_due_when_the_history_of_a_deleted_agent_ends():
    mark, own = marked("c", 4, LAST_MONTH), stored(8, 4, kind=HELD)
    place = {"version": 4, "held_at": OLD, "offset": 8, "size": 1}
    state = CheckpointStateRecord(key=state_key("a", "c"), agent_id="a", checkpoint_id="c", **place)
    agent = Followed(
        snapshots={own.key: own},
        checkpoints={mark.key: mark},
        states={state.key: state},
        deletions=deleted(6, YOUNG),
    )
    assert outlook_of(agent, RetentionPolicy(), NOW, None).due_at == YOUNG + 24 * HOUR


@pytest.mark.parametrize("is_deleted", [False, True])
def test_the_checkpoint_of_an_undoing_stays_as_long_as_older_ones(is_deleted):
    undoing = marked("automatic-6-ab", 6, LAST_MONTH, "automatic", deleted=is_deleted)
    deletions = deleted(6, LAST_MONTH)
    assert lost(with_checkpoints(marked("c", 3, LAST_MONTH), undoing, deletions=deletions)) == set()
    assert lost(with_checkpoints(undoing, deletions=deletions)) == {"automatic-6-ab"}


@pytest.mark.parametrize(("at", "low_water"), [(OLD, 50), (LAST_MONTH, 400)])
def test_a_checkpoint_that_cannot_be_copied_holds_events_back_only_for_a_time(at, low_water):
    mark = marked("c", 7, at)
    plan = planned(with_checkpoints(mark), cannot=frozenset([mark.key]))
    assert "c" not in gone(plan)
    assert plan.partitions[0].low_water == low_water


def test_checkpoints_are_kept_by_the_policy_of_their_agent() -> None:
    """Longer than by default, and with a copy that is compressed in another way."""
    old = marked("c", 4, at=NOW - 8 * 24 * HOUR, type_="automatic")
    part = holdings(*TWO_CHAINS, listed=[3], checkpoints={old.key: old})
    assert "c" in gone(planned(part))
    audited = CheckpointPolicy(keep=timedelta(days=30), compression="adaptive")
    for pattern, kept in (("a*", True), ("b*", False)):
        checkpoints = CheckpointPolicies(by_pattern={pattern: audited})
        plan = planned(part, policy=RetentionPolicy(checkpoints=checkpoints))
        assert ("c" not in gone(plan)) == kept
        assert [hold.compression for hold in plan.partitions[0].holds] == ["adaptive"] * kept


def test_chunks_go_with_their_snapshot() -> None:
    """And count as its bytes; what nobody can read stays."""
    broken = stored(9, 2, 3, kind=UNREADABLE)
    chunks = {"a\x001-1": {"a\x001-1\x000": 900, "a\x001-1\x001": 50}, "a\x005-5": {"x": 1}}
    plan = planned(holdings(*TWO_CHAINS, broken, listed=[3], chunks=chunks))
    assert gone(plan) == {"1-1", "1-1\x000", "1-1\x001", "1-3", "3-5"}
    assert plan.total.size == 300 + 950


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({}, (400, "history")),
        ({"position": 30}, (30, "compactor")),
        ({"backup": pinned(20, 99, 99)}, (20, "backup")),
        ({"backup": pinned(20, 99, 99, expires_at=NOW)}, (400, "history")),
        ({"events_start": 50, "position": 30}, (50, "compactor")),
    ],
)
def test_events_stay_for_whoever_has_yet_to_read_them(
    more: dict[str, Any], expected: tuple[int, str]
) -> None:
    """The low-water mark is the lowest of all, and never goes back."""
    (part,) = planned(holdings(*TWO_CHAINS, listed=[3], **more)).partitions
    assert (part.low_water, part.because) == expected


def test_events_stay_for_a_checkpoint_that_snapshots_do_not_lead_to() -> None:
    """Back to the last snapshot before it; reported once it cannot be helped."""
    mark = marked("c", 4, at=NOW - 2 * HOUR)
    records = (stored(0, 1), stored(1, 1, 3), stored(3, 5, at=YOUNG))
    part = holdings(*records, listed=[3], checkpoints={mark.key: mark})
    plan = planned(part)
    assert (plan.partitions[0].low_water, plan.overdue) == (400, [])
    plan = planned(part, cannot=frozenset([mark.key]))
    assert (plan.partitions[0].low_water, plan.overdue) == (30, ["a"])


def test_what_a_backup_has_not_copied_stays() -> None:
    """Snapshots and checkpoints from its positions on."""
    dead = marked("c", 4, deleted=True)
    pin = pinned(500, 1, 4)
    part = holdings(*TWO_CHAINS, listed=[3], checkpoints={dead.key: dead}, backup=pin)
    assert gone(planned(part)) == {"1-1"}
    part.backup = pinned(500, 1, 4, expires_at=NOW)
    assert gone(planned(part)) > {"1-1"}
    assert decode_pin(encode_pin(pin)) == pin
    with pytest.raises(UndecodableRecord):
        decode_pin(b"no position")


def test_losses_are_counted() -> None:
    """Versions that can no longer be had back, with events and without."""
    part = holdings(*TWO_CHAINS, listed=[3])
    plan = planned(part)
    count_losses(plan, [part], {})
    assert plan.agents["a"].points == 4  # 5 is where the next chain begins
    plan = planned(part)
    count_losses(plan, [part], {0: {"a": Deleted(records=7, size=70, last=390)}})
    assert (plan.agents["a"].points, plan.total.events_size) == (8, 70)
    plan = planned(part)
    count_losses(plan, [part], {0: {}})
    assert plan.total.points == 0  # all its events are there


def test_chains_are_told_apart_by_versions() -> None:
    """Where one begins, the one before has ended."""
    lost, first, second = chains_of([stored(9, 0, 1), *TWO_CHAINS, stored(4, 5, 8)])
    assert (lost.begin, len(lost.increments)) == (None, 1)
    assert [r.offset for r in first.path(4)] == [0, 1, 2]
    assert [r.offset for r in second.records] == [3, 4]
    assert first.versions() == [(1, 5)]
    assert (second.path(9), lost.path(1)) == ((), ())
    assert not redundant(first)


def test_ranges() -> None:
    """Sets of versions."""
    assert union([(5, 6), (1, 3), (4, 4), (9, 8)]) == [(1, 6)]
    assert minus([(1, 9)], [(2, 3), (5, 5), (9, 12)]) == [(1, 1), (4, 4), (6, 8)]
    assert count([(1, 3), (7, 7)]) == 4


def test_keys_are_read_from_their_end() -> None:
    """For the id of an agent may look like any part of a key; tombstones take all away."""
    followed = Followed()

    def take(key: str, value: bytes | None) -> None:
        place = {"topic": "snapshots", "partition": 0, "offset": 7, "timestamp": (1, 5)}
        followed.take(snapshot_update(Message(key=key.encode(), value=value, **place)))

    keys = ["x\x001-2\x003-4", "x\x003-3\0c", "x\x001-2\x000", "x\x003-3\0c\x000", "nothing"]
    for key in keys:
        take(key, b"unreadable")
    found = {r.key: (r.agent_id, r.from_version, r.to_version) for r in followed.snapshots.values()}
    assert found == {keys[0]: ("x\x001-2", 3, 4), keys[1]: ("x", 3, 3), "nothing": ("", 0, 0)}
    assert followed.chunks.keys() == {"x\x001-2", "x\x003-3\0c"}
    for key in keys:
        take(key, None)
    assert not (followed.snapshots or followed.chunks)


def test_periods_that_make_no_sense_are_refused() -> None:
    """None is negative, and somebody always stays."""
    with pytest.raises(ConfigError, match="history"):
        RetentionPolicy(history=timedelta(seconds=-1))
    with pytest.raises(ConfigError, match="newest"):
        CheckpointPolicy(max_kept=0)
    assert RetentionPolicy(history=timedelta(0)).history_ms == RetentionPolicy().grace_ms


def test_the_successor_of_an_erased_agent_has_its_own_checkpoint_policy() -> None:
    """Its checkpoint outlives the usual seven days."""
    place = {"agent_id": "a", "sequence": 9}
    checkpoint = LiveCheckpoint(
        key=b"a\0c",
        checkpoint_id="c",
        type="manual",
        version=5,
        offset=0,
        made_at=0,
        size=1,
        **place,
    )
    records = PartitionRecords(
        partition=0,
        checkpoints={checkpoint.key: checkpoint},
        policies={"a": b'{"keep": "30d"}'},
        erasures={"a": Deletion(erases=True, version=3, epoch=1, hash=b"", at=0, **place)},
    )
    plans = (make_plan([records], RetentionPolicy(), days * 86_400_000) for days in (8, 30))
    assert [plan.total.records for plan in plans] == [0, 1]

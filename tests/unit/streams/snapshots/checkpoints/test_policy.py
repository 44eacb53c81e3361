"""When the compactor makes a checkpoint by itself."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from headwater.config.checkpoint_policy import TRIGGERS, CheckpointPolicies, CheckpointPolicy
from headwater.config.tables import encode_own_policy
from headwater.errors import ConfigError
from headwater.log.checkpoint_markers import Forget, Note, PolicyNote, encode_note
from headwater.log.checkpoints import Checkpoint, decode_checkpoint
from headwater.log.lifecycle.deletions import ERASES, KEEPS
from headwater.log.snapshots.full_and_incremental import decode_entry
from headwater.state.patch import APPEND, REMOVE, SET, encode_patch
from headwater.state.values.codec import pack
from streams.snapshots.accumulator import ChangeAccumulator
from streams.snapshots.checkpoints.policy import OFF, CheckpointSchedule, triggered
from streams.snapshots.commit import Commit
from tests.support.compaction import STARTS, Author, Failure, MemoryStore
from tests.support.rig import Rig

SECOND = timedelta(seconds=1)
STATUS = (SET, ["status"], "waiting")
STEP_20 = (SET, ["step"], 20)


class PolicyRig(Rig):
    """A log, a store and commits between them, by a policy and at times that the test tells."""

    def __init__(
        self, policy: CheckpointPolicy, by_pattern: dict[str, CheckpointPolicy] | None = None
    ) -> None:
        self.policies = CheckpointPolicies(default=policy, by_pattern=by_pattern or {})
        self.now_ms = 1_000_000
        self.isolated: set[str] = set()
        super().__init__()

    def _taken_over(self) -> ChangeAccumulator:
        return ChangeAccumulator(0, 1, self.store.take_over(), self.limit, self.policies)

    def pass_ms(self, duration_ms: int) -> None:
        """Let time pass, do what is due, and commit."""
        self.now_ms += duration_ms
        self.accumulator.run_due(self.now_ms, self.isolated)
        if self.accumulator.has_pending:
            Commit(0, self.store, self.writing, self.accumulator.harvest(self.now_ms)).run()

    def say(self, author: Author, *values: bytes) -> None:
        """Take records in and commit them, at once."""
        self.take(*[(author.key, value) for value in values])
        self.pass_ms(0)

    @property
    def checkpoints(self) -> list[tuple[str, int]]:
        """Ids and versions of what was kept, in order of version."""
        found = map(decode_checkpoint, self.store.checkpoints.values())
        return sorted([(c.checkpoint_id, c.version) for c in found if not c.deleted])


def test_settings_that_make_no_sense_are_refused() -> None:
    """Each names what is wrong."""
    bad: list[dict[str, Any]] = [
        {"trigger": "moon"},
        {"interval": timedelta(0)},
        {"every_steps": 0},
        {"keep": -SECOND},
        {"compression": "zip"},
    ]
    says = ("moon", "positive", "at least 1", "keep must not be negative", "gzip, lz4, snappy")
    for settings, said in zip(bad, says, strict=True):
        with pytest.raises(ConfigError, match=said):
            CheckpointPolicy(**settings)


@pytest.mark.parametrize("trigger", TRIGGERS)
def test_each_trigger_looks_at_what_it_is_named_for(trigger: str) -> None:
    """Time alone needs no look at changes; hybrid takes any; a milestone is more than a status."""
    policy = CheckpointPolicy(trigger=trigger)
    assert (policy.interval_ms is not None) == (trigger in ("time", "hybrid"))
    assert policy.looks_at_changes == (trigger in ("state", "step", "hybrid"))
    if not policy.looks_at_changes:
        return
    status, step = trigger in ("state", "hybrid"), trigger in ("step", "hybrid")
    assert triggered(policy, encode_patch([STATUS])) == ("automatic" if status else None)
    assert triggered(policy, encode_patch([STEP_20])) == ("milestone" if step else None)
    both = triggered(policy, encode_patch([STATUS, STEP_20]))
    assert both == ("milestone" if step else "automatic")


def test_only_steps_that_are_multiples_are_milestones() -> None:
    """Zero is where an agent begins; what is no number, or deeper down, is no step."""
    policy = CheckpointPolicy(trigger="step", every_steps=7)

    def is_milestone(value: object, path: list[Any] | None = None) -> bool:
        return triggered(policy, encode_patch([(SET, path or ["step"], value)])) is not None

    assert [n for n in range(-7, 30) if is_milestone(n)] == [7, 14, 21, 28]
    assert not is_milestone(True)
    assert not is_milestone(7, ["data", "step"])
    assert triggered(policy, encode_patch([(REMOVE, ["step"]), (APPEND, ["step"], 7)])) is None


_rubbish = st.recursive(
    st.sampled_from(["status", "step", 0, 7, None, True, b"\xa6status"]),
    lambda inner: st.lists(inner, max_size=4),
)


@given(_rubbish)
def test_rubbish_calls_for_nothing_and_stops_nothing(value: Any) -> None:
    """Whatever somebody writes as a patch, the compactor goes on."""
    policy = CheckpointPolicy(trigger="hybrid", every_steps=7)
    packed = pack(value)
    for patch in (packed, packed[:-1], b"\xa4step" + packed, b"\xa6status"):
        found = triggered(policy, patch)
        assert found is None or any(
            type(op) is list and op[:1] == [0] and op[1] in (["step"], ["status"]) for op in value
        )


def test_a_schedule_tells_each_agent_once_when_its_time_has_come() -> None:
    """In the order of their times; one that waits already is not put off by a change."""
    schedule = CheckpointSchedule(
        CheckpointPolicies(default=CheckpointPolicy(interval=SECOND)), lambda _: b""
    )
    schedule.changed(b"b", 500)
    schedule.changed(b"a", 0)
    schedule.changed(b"a", 900)
    assert list(schedule.due(999)) == []
    assert list(schedule.due(5000)) == [b"a", b"b"]
    assert list(schedule.due(9000)) == []
    schedule.changed(b"a", 9000)
    assert list(schedule.due(10_000)) == [b"a"]
    never = CheckpointSchedule(OFF, lambda _: b"")
    never.changed(b"a", 0)
    assert list(never.due(10**15)) == []


def test_each_agent_has_the_policy_of_the_first_pattern_that_matches_its_id() -> None:
    """By time, at milestones, or never, in one partition."""
    rig = PolicyRig(
        CheckpointPolicy(interval=SECOND),
        {
            "billing-test-*": CheckpointPolicy(enabled=False, trigger="hybrid"),
            "billing-*": CheckpointPolicy(trigger="step", every_steps=2),
        },
    )
    for name in ("billing-test-1", "billing-1", "other"):
        author = Author(name)
        rig.say(author, author.claim(), author.change(*STARTS))
        rig.say(author, author.change((SET, ["step"], 2)), author.change((SET, ["step"], 3)))
    assert rig.checkpoints == [("milestone-2", 2)]
    rig.pass_ms(1000)
    assert rig.checkpoints == [("automatic-3", 3), ("milestone-2", 2)]


def test_an_agent_that_hangs_gets_its_checkpoint_and_only_one() -> None:
    """It changes, and then nothing more comes: an interval later its moment is kept."""
    rig, author = PolicyRig(CheckpointPolicy(interval=SECOND)), Author("a")
    rig.say(author, author.claim(), author.say("1"))
    rig.pass_ms(999)
    assert rig.checkpoints == []
    rig.pass_ms(1)
    assert rig.checkpoints == [("automatic-1", 1)]
    rig.pass_ms(100_000)
    assert rig.checkpoints == [("automatic-1", 1)]
    rig.say(author, author.say("2"), author.say("3"))
    rig.pass_ms(1000)
    assert ("automatic-3", 3) in rig.checkpoints
    (kept,) = [c for c in map(decode_checkpoint, rig.store.checkpoints.values()) if c.version == 3]
    assert (kept.hash, kept.session_id, kept.type) == (author.hash, "s-1", "automatic")


@pytest.mark.parametrize("restarts", [False, True])
def test_the_interval_begins_with_the_first_change_after_a_pause(restarts):
    rig, author = PolicyRig(CheckpointPolicy(interval=SECOND)), Author("a")
    rig.say(author, author.claim())
    for turn in range(3):
        for text, pause_ms in (("question", 86_400_000), ("answer", 500)):
            rig.pass_ms(pause_ms)
            rig.say(author, author.say(text))
            if restarts:
                rig.restart()
        rig.pass_ms(499)
        assert len(rig.checkpoints) == turn
        rig.pass_ms(1)
        assert rig.checkpoints[turn:] == [(f"automatic-{2 * turn + 2}", 2 * turn + 2)]


def test_an_id_that_is_used_again_begins_a_new_interval():
    rig, author = PolicyRig(CheckpointPolicy(interval=SECOND)), Author("a")
    rig.say(author, author.claim(), author.say("1"), author.raw("DELETE"))
    rig.pass_ms(86_400_000)
    rig.say(author, author.claim(), author.say("2"))
    rig.pass_ms(999)
    assert rig.checkpoints == []
    rig.pass_ms(1)
    assert len(rig.checkpoints) == 1


def test_whoever_takes_over_goes_on_with_the_schedule() -> None:
    """Agents that had changed since their last checkpoint get one; the others do not."""
    rig = PolicyRig(CheckpointPolicy(interval=SECOND))
    idle, due = Author("idle"), Author("due")
    rig.say(idle, idle.claim(), idle.say("1"))
    rig.pass_ms(1000)
    rig.say(due, due.claim(), due.say("1"))
    rig.restart()
    rig.pass_ms(500)
    assert rig.checkpoints == [("automatic-1", 1)]
    rig.pass_ms(500)
    ids = sorted(key.split(b"\0")[0] for key in rig.store.checkpoints)
    assert ids == [b"due", b"idle"]
    rig.restart()
    rig.pass_ms(5000)
    assert len(rig.store.checkpoints) == 2


def test_agents_on_an_isolated_node_get_no_checkpoint_by_time() -> None:
    """The next one is due an interval later."""
    rig, author = PolicyRig(CheckpointPolicy(interval=SECOND)), Author("a")
    rig.say(author, author.claim(), author.say("1"))
    rig.isolated = {author.node_id}
    rig.pass_ms(1500)
    rig.pass_ms(1500)
    assert rig.checkpoints == []
    rig.isolated.clear()
    rig.pass_ms(1500)
    assert [version for _, version in rig.checkpoints] == [1]


def test_a_broken_index_entry_does_not_stop_the_others_reminders() -> None:
    """It is passed over; only an event of that agent itself cannot be decided."""
    rig, author = PolicyRig(CheckpointPolicy(interval=SECOND)), Author("a")
    rig.say(author, author.claim(), author.say("1"))
    rig.store.index[b"broken"] = b"rubbish"
    rig.restart()
    rig.pass_ms(1000)
    assert rig.checkpoints == [("automatic-1", 1)]


def test_a_deleted_agent_is_not_kept_by_the_clock() -> None:
    """There is no state to keep."""
    rig, author = PolicyRig(CheckpointPolicy(interval=SECOND)), Author("a")
    rig.say(author, author.claim(), author.say("1"), author.raw("DELETE"))
    rig.pass_ms(5000)
    assert rig.checkpoints == []


def test_a_manual_checkpoint_takes_the_place_of_the_one_that_was_due() -> None:
    """What is kept already is not kept again."""
    rig, author = PolicyRig(CheckpointPolicy(interval=SECOND)), Author("a")
    note = encode_note(Note(id="m", type="manual"))
    rig.say(author, author.claim(), author.say("1"), author.raw("CHECKPOINT", note))
    rig.pass_ms(5000)
    assert rig.checkpoints == [("m", 1)]
    rig.say(author, author.raw("CHECKPOINT", encode_note(Forget(forget="m"))))
    assert rig.checkpoints == []


def test_milestones_are_kept_at_the_very_change_that_reaches_them() -> None:
    """Though it is one of many in a batch, and though changes take the fast way."""
    rig, author = PolicyRig(CheckpointPolicy(trigger="step", every_steps=5)), Author("a")
    values = [author.claim(), author.change(*STARTS)]
    hashes = {}
    for step in range(1, 13):
        values.append(author.change((SET, ["step"], step)))
        hashes[step] = author.hash
    rig.say(author, *values)
    assert rig.checkpoints == [("milestone-11", 11), ("milestone-6", 6)]
    found = {c.version: c for c in map(decode_checkpoint, rig.store.checkpoints.values())}
    assert (found[6].hash, found[11].hash) == (hashes[5], hashes[10])


@pytest.mark.parametrize("fail_at", ["begin", "settle", "commit"])
def test_a_commit_that_fails_leaves_no_checkpoint_and_loses_none(fail_at: str) -> None:
    """Checkpoints and the index that remembers them are written together or not at all."""
    rig, author = PolicyRig(CheckpointPolicy(interval=SECOND)), Author("a")
    rig.say(author, author.claim(), author.say("1"))
    rig.store.fail_at = fail_at
    with pytest.raises(Failure):
        rig.pass_ms(1000)
    assert rig.checkpoints == []
    rig.restart()
    rig.pass_ms(0)
    assert rig.checkpoints == [("automatic-1", 1)]
    entry = decode_entry(rig.store.index[b"a"])
    assert (entry.checkpoint_version, entry.checkpoint_at) == (1, rig.now_ms)


def test_off_means_off() -> None:
    """Neither time nor changes make one; what is asked for is kept all the same."""
    rig, author = PolicyRig(OFF.default), Author("a")
    rig.say(author, author.claim(), author.change(*STARTS, STATUS, STEP_20))
    rig.pass_ms(10**9)
    assert rig.checkpoints == []
    rig.say(author, author.raw("CHECKPOINT", encode_note(Note(id="m", type="manual"))))
    (kept,) = map(decode_checkpoint, rig.store.checkpoints.values())
    assert isinstance(kept, Checkpoint)
    assert isinstance(rig.store, MemoryStore)


def own_policy(author, stored=None, **settings):
    note = encode_note(PolicyNote(policy=stored or encode_own_policy(settings)))
    return Author(author.agent_id).raw("BARRIER", note)


def test_an_own_policy_replaces_the_schedule_and_survives_a_takeover():
    rig, a = PolicyRig(CheckpointPolicy(interval=10 * SECOND)), Author("a")
    rig.say(a, a.claim(), a.say("one"))
    rig.say(a, own_policy(a, enabled=False))
    rig.pass_ms(20_000)
    rig.accumulator = rig._taken_over()
    rig.say(a, a.say("two"))
    rig.pass_ms(20_000)
    assert rig.checkpoints == []
    rig.say(a, own_policy(a, interval="1m"))
    rig.pass_ms(19_000)
    assert rig.checkpoints == []
    rig.pass_ms(1_000)
    assert rig.checkpoints == [("automatic-2", 2)]


def test_an_own_policy_applies_from_before_the_first_change_until_the_deletion():
    rig, a = PolicyRig(CheckpointPolicy(enabled=False)), Author("a")
    rig.say(a, own_policy(a, enabled=True, trigger="STATE"), a.claim(), a.say("1"), a.say("2"))
    rig.say(a, own_policy(a, b'{"trigger": "moon"}'), own_policy(a, b"\xff"), a.say("3"))
    assert len(rig.store.dead_letters) == 2
    rig.say(a, a.raw("DELETE"), a.claim(), a.say("a new agent"))
    assert [version for _, version in rig.checkpoints] == [1, 2, 3]
    assert not rig.store.index[b"!policy\0a"]


@pytest.mark.parametrize("is_taken_over", [False, True])
@pytest.mark.parametrize(
    ("patches", "returned"),
    [([KEEPS], {"max_kept": 3}), ([KEEPS, KEEPS], {"max_kept": 3}), ([KEEPS, ERASES], {})],
)
def test_an_own_policy_returns_when_the_deletion_is_undone(patches, returned, is_taken_over):
    rig, a = PolicyRig(CheckpointPolicy(enabled=False)), Author("a")
    rig.say(a, a.claim(), a.say("1"), own_policy(a, max_kept=3, every_steps=3))
    for patch in patches:
        rig.say(a, a.raw("DELETE", patch), a.claim())
        assert not rig.store.index[b"!policy\0a"]
        if is_taken_over:
            rig.accumulator = rig._taken_over()
    undoing = encode_note(Note(id=f"automatic-{1 + len(patches)}-ab", type="automatic"))
    rig.say(a, own_policy(a, every_steps=5), a.raw("CHECKPOINT", undoing))
    assert rig.store.index[b"!policy\0a"] == encode_own_policy({"every_steps": 5, **returned})


def test_a_fork_to_a_deleted_id_inherits_no_policy():
    rig, a = PolicyRig(CheckpointPolicy(enabled=False)), Author("a")
    rig.say(a, a.claim(), a.say("1"), own_policy(a, max_kept=3))
    rig.say(a, a.raw("DELETE", KEEPS), a.claim())
    rig.say(a, a.raw("RESTORE", encode_patch([(SET, ["step"], 1)])))
    assert not rig.store.index[b"!policy\0a"]


def test_only_the_policy_of_an_existing_agent_hastens_a_commit():
    rig, a = PolicyRig(CheckpointPolicy(enabled=False)), Author("a")
    rig.pass_ms = lambda _: None  # which would commit
    rig.say(a, own_policy(a, enabled=False), a.claim(), a.say("1"))
    assert not rig.accumulator.is_awaited
    rig.say(a, own_policy(a, interval="1m"))
    assert rig.accumulator.is_awaited


def test_an_agent_that_a_successor_loads_without_a_change_gets_its_checkpoint():
    rig, author = PolicyRig(CheckpointPolicy(interval=SECOND)), Author("a")
    claim, change = author.claim(), author.say("one")
    rig.say(author, claim, change)
    rig.restart()
    rig.say(author, change)  # a repeated record, which is not admitted
    rig.pass_ms(999)
    assert rig.checkpoints == []
    rig.pass_ms(1)
    assert rig.checkpoints == [("automatic-1", 1)]

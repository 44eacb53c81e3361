"""Sessions and watchers that were quiet for longer than events are kept."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

import headwater
from headwater import EVENTUAL, STRONG, WEAK, Config
from headwater.recovery import Recovered, Recovery
from headwater.recovery.bulk import recover_many
from headwater.recovery.history.checkpoints import head_of, list_checkpoints
from tests.support.clusters import Kafka, fresh_config
from tests.support.sessions import append
from tests.support.stage import Stage, compacting

pytestmark = pytest.mark.kafka


@pytest.fixture
def config(headwater_kafka: Kafka) -> Config:
    """Settings of one test's own topics, with one partition."""
    return fresh_config(headwater_kafka, partitions=1)


@pytest.fixture
def stage(config: Config) -> Iterator[Stage]:
    """What is in these topics."""
    made = Stage(config)
    yield made
    made.close()


def test_what_is_quiet_for_long_learns_the_truth(config: Config, stage: Stage) -> None:
    """An owner, a session without a claim and a watcher continue where events were deleted."""
    with headwater.connect(config) as hw, compacting(config):
        owner, web = hw.open("owned"), hw.open("free", claim=None)
        append(owner, 0)
        append(web, 0)
        watched = hw.watch("free")
        assert next(watched).state.messages == [0]
        with hw.agent("busy") as busy:
            for i in range(100):
                append(busy, i, level=WEAK)
        # What retention does once snapshots hold all changes and nothing else needs their events.
        stage.await_end(0)
        stage.delete_events(0)
        for session, level in ((owner, STRONG), (web, EVENTUAL)):
            with session.change(level=level) as state:
                state.messages.append("pay 100")
            assert hw.recover(session.agent_id).state.messages == [0, "pay 100"]
        assert next(watched).state.messages == [0, "pay 100"]


def test_a_reader_with_an_old_index_reads_it_again(
    config: Config, stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As one whose process was suspended after it had read the index."""
    recovery = Recovery(config, 1)
    with headwater.connect(config) as hw, compacting(config), closing(recovery):
        old_index, old_place = recovery.index(0), recovery.lookup(0, b"agent")
        with hw.agent("agent") as agent:
            append(agent, 1)
            made = agent.checkpoint()
        stage.await_end(0)
        stage.delete_events()
        monkeypatch.setattr(recovery, "index", lambda _: old_index)
        monkeypatch.setattr(recovery, "lookup", lambda *_: old_place)
        assert recovery.recover("agent").state.messages == [1]
        assert head_of(recovery, "agent").version == 1
        assert [each.checkpoint_id for each in list_checkpoints(recovery, "agent")] == [
            made.checkpoint_id
        ]
        (found,) = recover_many(recovery)
        assert isinstance(found, Recovered)
        assert found.state.messages == [1]

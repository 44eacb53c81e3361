"""Each call of ``set_checkpoint_policy`` changes only the settings that it names."""

from datetime import timedelta

import pytest

from headwater import ConfigError
from headwater.config.checkpoint_policy import CheckpointPolicy
from headwater.producer.publish import markers
from headwater.testing import Harness

QUARTER = timedelta(days=90)


@pytest.fixture
def hw():
    with Harness() as harness:
        with harness.hw.agent("a") as agent, agent.change() as state:
            state.step = 1
        yield harness.hw


@pytest.mark.parametrize("claim", ["wait", None])
def test_a_later_call_keeps_the_other_settings(hw, claim):
    hw.set_checkpoint_policy("a", keep="90d", max_kept=3)
    with hw.agent("a", claim=claim) as agent:
        agent.set_checkpoint_policy(compression="adaptive", max_kept=4)
    expected = CheckpointPolicy(keep=QUARTER, max_kept=4, compression="adaptive")
    assert hw.checkpoint_policy("a") == expected


def test_none_resets_one_setting_and_an_empty_call_all(hw):
    hw.set_checkpoint_policy("a", keep="90d", max_kept=3, enabled=False)
    hw.set_checkpoint_policy("a", max_kept=None)
    assert hw.checkpoint_policy("a") == CheckpointPolicy(keep=QUARTER, enabled=False)
    with pytest.raises(ConfigError, match="unknown settings kep"):
        hw.set_checkpoint_policy("a", kep=None)
    hw.set_checkpoint_policy("a")
    assert hw.checkpoint_policy("a") == CheckpointPolicy()


def test_a_call_that_is_overtaken_undoes_nothing(hw, monkeypatch):
    hw.set_checkpoint_policy("a", keep="1d", max_kept=3)
    send_note = markers.send_note

    def overtaken(*arguments):
        monkeypatch.undo()
        hw.set_checkpoint_policy("a", keep="90d", max_kept=None)
        return send_note(*arguments)

    monkeypatch.setattr(markers, "send_note", overtaken)
    hw.set_checkpoint_policy("a", compression="gzip")
    assert hw.checkpoint_policy("a") == CheckpointPolicy(keep=QUARTER, compression="gzip")

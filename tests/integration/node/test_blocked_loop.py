"""A supervised node whose event loop a step blocks."""

import pytest

import headwater
from headwater.fleet.failures.audit import read_audit
from tests.support import blocking
from tests.support.clusters import fresh_config
from tests.support.processes import eventually, programs

pytestmark = [pytest.mark.kafka, pytest.mark.long]

PATIENCE = 120


@pytest.fixture
def hw(headwater_kafka, tmp_path):
    config = fresh_config(headwater_kafka, profile="default", partitions=1, lease="30s")
    words = ["node", "run", blocking.__name__, "--grace", "1s", "--data-dir", str(tmp_path)]
    with headwater.connect(config) as client, programs(config, tmp_path) as started:
        started.start("n1", "headwater", words)
        yield client


def audited(hw, action, at_least=1):
    def found():
        return [each.component for each in read_audit(hw.config) if each.action == action]

    eventually(lambda: len(found()) >= at_least, PATIENCE, f"{action} is audited", step_s=0.2)
    return found()


def test_the_loop_is_kept_and_the_steps_that_it_held_up_end(hw):
    hw.start("held-up", kind=blocking.Asking, task="blocker")
    pid = hw.result("held-up", timeout=PATIENCE)
    hw.result("blocker", timeout=PATIENCE)
    hw.start("after", kind=blocking.Asking)
    assert hw.result("after", timeout=PATIENCE) == pid
    assert audited(hw, "agent.restarted") == ["agent:blocker"]


def test_the_process_restarts_until_the_blocking_agent_is_paused(hw):
    hw.start("before", kind=blocking.Asking)
    first = hw.result("before", timeout=PATIENCE)
    hw.start("paying", kind=blocking.Paying)
    assert hw.result("paying", timeout=PATIENCE) == first
    with pytest.raises(headwater.AgentFailed, match="3 steps in a row failed: it blocked"):
        hw.result("endless", timeout=PATIENCE)
    hw.start("after", kind=blocking.Asking)
    assert hw.result("after", timeout=PATIENCE) != first
    assert audited(hw, "node.restarting", 3) == ["agent:endless"] * 3
    assert set(audited(hw, "agent.restarted")) == {"agent:endless"}

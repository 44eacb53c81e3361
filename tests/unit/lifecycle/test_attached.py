"""``state.attach`` on the harness."""

import pytest

from headwater import ConfigError
from headwater.testing import Harness


def change(harness, agent_id, edit):
    def program(agent):
        with agent.change() as state:
            state.step += 1
            edit(state)
        return agent.state.attached

    return harness.call(agent_id, program)


@pytest.mark.parametrize(("erase", "left"), [(False, ["kept", "detached"]), (True, ["detached"])])
def test_attached_agents_are_deleted_with_their_owner(erase, left):
    def attach(state):
        for name in ("notes", "kept", "detached", "absent"):
            state.attach(name, keep=name == "kept")
        state.detach("detached")
        state.tool_contexts = {}

    with Harness() as harness:
        assert change(harness, "owner", attach) == {"notes": False, "kept": True, "absent": False}
        for name in ("notes", "kept", "detached"):
            change(harness, name, lambda state: state.attach("owner"))
        harness.hw.delete("owner", erase=erase)
        assert harness.agents() == left


@pytest.mark.parametrize(("agent_id", "keep"), [("", False), (None, False), ("notes", "yes")])
def test_bad_arguments_are_refused(agent_id, keep):
    with Harness() as harness, pytest.raises(ConfigError):
        change(harness, "owner", lambda state: state.attach(agent_id, keep=keep))

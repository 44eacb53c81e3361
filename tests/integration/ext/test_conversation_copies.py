"""Conversations in exports, on the command line, and in ``doctor``."""

import asyncio
import json

import pytest

import headwater
from headwater import ConfigError, PointNotFound
from headwater.cli.setup.left_conversations import find_left_conversations
from tests.integration.test_cli_checkpoint import run
from tests.integration.test_time_travel import caught_up
from tests.support.clusters import fresh_config
from tests.support.graphs import history, on
from tests.support.stage import compacting
from tests.unit.ext.test_conversations import (
    LONG_WORDS,
    SMALL,
    STORES,
    Record,
    SdkSession,
    Thread,
    exported,
    talk,
)

pytestmark = pytest.mark.kafka


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, lease="30s", partitions=1, **SMALL)


def test_the_command_line_forks_a_paged_thread_with_its_agent(hw, config):
    store = Thread(hw)
    versions = [talk(hw, store, "paged", word) for word in LONG_WORDS]
    expected = history(store.graph, on("paged"))
    with pytest.raises(ConfigError, match="copy_thread"):
        exported(hw, "langgraph/paged")
    refused = run(config, "fork", "paged", "copy", "--at", str(versions[0]), "--dry-run", code=3)
    assert "'langgraph/copy'" in refused.stderr
    run(config, "fork", "paged", "copy", "--yes")
    hw.delete("paged", erase=True)
    assert history(store.graph, on("copy")) == expected
    assert store.of_user() == ["copy"]


def test_an_import_has_its_conversation_or_is_refused(hw, headwater_kafka):
    for adapter in STORES:
        talk(hw, adapter(hw), "origin", "one")
    agent = exported(hw, "origin")
    hw.import_checkpoint(agent, "imported")
    assert [adapter(hw).words("imported") for adapter in STORES] == [["one"]] * 3
    with headwater.connect(fresh_config(headwater_kafka, partitions=1)) as there:
        for adapter in STORES:
            with pytest.raises(PointNotFound, match=f"'{adapter.prefix}moved'"):
                there.import_checkpoint(agent, "moved")
            conversation = exported(hw, f"{adapter.prefix}origin")
            there.import_checkpoint(conversation, f"{adapter.prefix}moved")
        there.import_checkpoint(agent, "moved")
        for adapter in STORES:
            talk(there, adapter(there), "moved", "two")
            assert adapter(there).words("moved") == ["one", "two"]
        assert Record(there).of_user() == Thread(there).of_user() == ["moved"]


def test_doctor_lists_the_conversations_of_deleted_agents(headwater_kafka, monkeypatch):
    def finding(*options):
        found = json.loads(run(config, "doctor", "--json", *options).stdout)["findings"]
        return next(each for each in found if each["check"] == "conversations")

    config = fresh_config(headwater_kafka, lease="30s", partitions=2)
    with headwater.connect(config) as hw, compacting(config):
        for name in ("deleted", "erased", "living"):
            with hw.agent(name) as agent, agent.change() as state:
                state.step = 1
        for adapter in STORES:  # outside of their agents, so not attached, as in older releases
            asyncio.run(adapter(hw).add("deleted", "private"))
        for name in ("erased", "living", "of no agent", "!odd"):
            asyncio.run(SdkSession(hw).add(name, "private"))
        hw.delete("deleted")
        hw.delete("erased", erase=True)
        caught_up(hw)
        left = sorted([*(f"{each.prefix}deleted" for each in STORES), "openai-agents/erased"])
        monkeypatch.setattr("headwater.cli.setup.doctor.CHECKED_BY_DEFAULT", 2, raising=True)
        first = finding()
        assert first["details"] == {"agent_ids": left[:2] + left[3:], "complete": False}
        assert "--all-conversations" in first["message"]
        whole = finding("--all-conversations")
        assert (whole["level"], whole["details"]["agent_ids"]) == ("warning", left)
        for command in whole["advice"].splitlines()[1:]:
            run(config, *command.split()[1:], "--yes")
        assert find_left_conversations(hw._recovery, None) == ([], True)
        assert SdkSession(hw).words("living") == ["private"]

"""Threads as stored data: after a kill, after retention, from a fixture, on the command line."""

import json
import lzma
import runpy
import subprocess
import sys

import pytest
from click.testing import CliRunner
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from msgspec import msgpack

import headwater
from consumers.retention import RetentionPolicy
from headwater.cli import cli
from headwater.ext.graph_threads.messages import thread_messages
from headwater.ext.langgraph import HeadwaterSaver
from tests.support.clusters import fresh_config
from tests.support.graphs import AES, CHANNELS, SERDE, chat, everything, history, on, say, text
from tests.support.processes import ROOT, environment, programs
from tests.support.pruned import now_ms, retention
from tests.support.stage import Stage, compacting

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(240)]


@pytest.mark.long
def test_a_kill_between_put_writes_and_put_repeats_no_node(hw, config, tmp_path):
    with programs(config, tmp_path) as started:
        started.start("killed", "tests.support.killed_graphs", ["killed"]).await_crash(200)
    graph = chat(HeadwaterSaver(hw), during=pytest.fail)
    assert graph.get_state(on("killed")).metadata["step"] == 0
    assert [m.content for m in graph.invoke(None, on("killed"))["messages"]] == ["hello", "olleh"]


@pytest.mark.long
def test_the_history_is_whole_after_a_month_of_retention(headwater_kafka, request):
    stage = Stage(fresh_config(headwater_kafka, partitions=1, max_state_bytes=128 << 10))
    request.addfinalizer(stage.close)
    with compacting(stage.config), headwater.connect(stage.config) as hw:
        graph = chat(HeadwaterSaver(hw), "delta")
        for n in range(6):
            say(graph, on("old"), text(n))
        expected = history(graph, on("old"))
        stage.await_end()
        with retention(stage, RetentionPolicy()) as job:
            for days in (2, 31):
                assert not job.run(now_ms() + days * 86_400_000).failed
            assert job.plan(now_ms()).partitions[0].events_start > 0
        with headwater.connect(stage.config) as later:
            assert len(list(later.agents())) > 1
            assert history(chat(HeadwaterSaver(later), "delta"), on("old")) == expected
        assert len(say(graph, on("old"), "back")) == 14


def test_threads_of_layout_1_open_whole_and_continue(hw):
    """The fixture is ``state.data`` by agent, after the runs below with a small ``max_state_bytes``
    and encryption for the last one. It is never written again.
    """
    packed = lzma.decompress((ROOT / "tests/fixtures/langgraph-1.msgpack.xz").read_bytes())
    for agent_id, data in msgpack.decode(packed).items():
        with hw.agent(agent_id, claim=None) as agent, agent.change() as state:
            state.data = data
    stored, fresh = (
        everything(HeadwaterSaver(hw, serde=AES)),
        everything(InMemorySaver(serde=SERDE)),
    )
    for n in (2, 4, 6, 7):
        fresh.invoke({"n": n}, on("fixture"))
    assert history(stored, on("fixture")) == history(fresh, on("fixture"))
    resume = Command(resume="yes"), on("fixture")
    assert stored.invoke(*resume) == fresh.invoke(*resume)

    with hw.agent("langgraph/fixture", claim=None) as agent, agent.change() as state:
        state.data["langgraph_layout"] = 2
    with pytest.raises(headwater.UnsupportedFormat, match="layout 2"):
        stored.invoke({"n": 8}, on("fixture"))


@pytest.mark.parametrize("channel", CHANNELS)
def test_show_presents_the_messages(hw, config, channel):
    saver = HeadwaterSaver(hw)
    for word in ("one", "two"):
        saver.prune([channel])
        say(chat(saver, channel), on(channel), word)

    def show(*options):
        words = ["show", f"langgraph/{channel}", *options]
        return CliRunner().invoke(cli, words, env=environment(config)).stdout

    found = [(m["role"], m["content"]) for m in json.loads(show("--json"))["messages"]]
    assert found == [("user", "one"), ("assistant", "eno"), ("user", "two"), ("assistant", "owt")]
    assert "owt" in show()


def test_messages_are_shown_without_langgraph_and_never_decrypted(hw):
    say(chat(HeadwaterSaver(hw, serde=AES)), on("secret"), "one")
    (note,) = thread_messages(hw.recover("langgraph/secret").state)
    assert "encrypted" in note["content"]
    assert thread_messages(headwater.AgentState("langgraph/other")) is None
    code = f"import sys, {thread_messages.__module__}; sys.exit('langgraph' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], env=environment(hw.config), check=True)


@pytest.mark.long
def test_the_example(hw, config, monkeypatch, tmp_path, capsys):
    for name, value in (environment(config) | {"OPENAI_API_KEY": "unused"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.syspath_prepend(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    runpy.run_path(str(ROOT / "examples/langgraph_chat.py"))
    assert capsys.readouterr().out == "You said: hello\nYou said: hello, goodbye\nErased chat-7\n"

"""What holds for every LangGraph from 1.0 on. This file also runs on the lowest versions."""

import asyncio
import json
import subprocess
import sys
import uuid
from importlib import metadata

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde import types
from langgraph.types import Command

import headwater
from headwater.ext import langgraph as adapter
from headwater.ext.langgraph import HeadwaterSaver, copy_threads
from tests.support.any_langgraph import reviewed, seen, turn
from tests.support.processes import ROOT, environment

pytestmark = pytest.mark.kafka

IS_LOWEST = metadata.version("langgraph") == "1.0.0"


def run(hw, python, *arguments):
    options = {"env": environment(hw.config), "cwd": ROOT, "capture_output": True, "text": True}
    return subprocess.run([python, *arguments], check=False, **options)


@pytest.mark.parametrize("durability", ["sync", "async", "exit"])
def test_a_thread_is_as_in_memory_and_continues_when_copied_and_pruned(hw, durability):
    name, ours, theirs = uuid.uuid4().hex, HeadwaterSaver(hw, on_conflict="refuse"), InMemorySaver()
    config = {"configurable": {"thread_id": name}}
    for answer in (None, "good"):
        expected = turn(reviewed(theirs), name, answer, durability=durability)
        assert turn(reviewed(ours), name, answer, durability=durability) == expected
    ours.prune([name], strategy="delete_all")
    assert ours.get_tuple(config) is None
    assert copy_threads(theirs, ours) == [name]
    ours.prune([name])
    for saver in (ours, theirs):
        asyncio.run(reviewed(saver).ainvoke(Command(resume="fine"), config))
    assert seen(reviewed(ours).get_state(config)) == seen(reviewed(theirs).get_state(config))


def test_setup_and_with_work_as_for_synchronous_and_asynchronous_savers(hw):
    async def main():
        async with HeadwaterSaver(hw) as saver:
            await saver.setup()
            saver.setup()
            await asyncio.create_task(saver.setup())
            return await saver.aget_tuple({"configurable": {"thread_id": "with"}})

    with HeadwaterSaver(hw) as saver:
        saver.setup()
        asyncio.run(saver.setup())
        turn(reviewed(saver), "with")
    assert asyncio.run(main()) == saver.get_tuple({"configurable": {"thread_id": "with"}})


def test_setup_reports_bad_settings(hw, monkeypatch):
    async def enter():
        async with HeadwaterSaver():
            pass

    monkeypatch.setattr("headwater.ext._common._defaults", {})
    monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", hw.config.bootstrap_servers)
    monkeypatch.setenv("HEADWATER_LEASE", "soon")
    for call in (HeadwaterSaver().setup, HeadwaterSaver().__enter__, lambda: asyncio.run(enter())):
        with pytest.raises(headwater.ConfigError, match="soon"):
            call()


@pytest.mark.skipif(not IS_LOWEST, reason="for the lowest versions")
def test_a_hosted_graph_names_the_versions_that_it_needs():
    with pytest.raises(headwater.ConfigError, match=r"found langgraph 1\.0\.0.* langgraph 1\.3"):
        type("Chat", (adapter.HostedGraph,), {})


@pytest.mark.long
@pytest.mark.skipif(not hasattr(types, "_TranscriptRef"), reason="needs transcripts")
def test_without_the_private_names_only_transcripts_fail(hw):
    program = """
from langgraph.checkpoint.serde import types
from tests.support.graphs import chat, on, say
del types._Transcript, types._TranscriptEntry, types._TranscriptRef, types._TranscriptWrite
from headwater.ext.langgraph import HeadwaterSaver
print(say(chat(HeadwaterSaver()), on("private"), "one"))
say(chat(HeadwaterSaver(), "transcript"), on("private transcript"), "one")
"""
    done = run(hw, sys.executable, "-c", program)
    assert done.stdout == "['one', 'eno']\n"
    assert "_TranscriptRef is missing; found langgraph 1." in done.stderr


@pytest.mark.long
@pytest.mark.timeout(800)
@pytest.mark.skipif(IS_LOWEST, reason="compares with the lowest versions")
def test_the_lowest_version_shares_threads_or_names_what_it_lacks(hw):
    from tests.support.graphs import chat, on, say

    lowest = subprocess.check_output([ROOT / "dev", "env", "lowest"], text=True).strip()
    program, saver = (lowest, "-m", "tests.support.any_langgraph"), HeadwaterSaver(hw)
    expected = reviewed(InMemorySaver())
    assert json.loads(run(hw, *program, "shared").stdout) == turn(expected, "shared")
    assert turn(reviewed(saver), "shared", "new") == turn(expected, "shared", "new")
    assert json.loads(run(hw, *program, "shared", "old").stdout) == turn(expected, "shared", "old")
    for channel in ("delta", "transcript"):
        say(chat(saver, channel), on(channel), "one")
        problem = f"has a {channel.title()}Channel, which this LangGraph cannot read"
        assert f"{problem}; found langgraph 1.0.0" in run(hw, *program, channel).stderr

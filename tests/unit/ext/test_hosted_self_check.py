"""A hosted graph on an untested LangGraph, whose `interrupt()` is compiled from edited source."""

import asyncio
import inspect
from importlib import metadata

import pytest
from langgraph import types
from langgraph.graph import START, StateGraph

from headwater import ConfigError
from headwater.ext.langgraph import HostedGraph, _self_check
from headwater.testing import Harness

SOURCE = inspect.getsource(types.interrupt)
WRAPPER = "def interrupt(value, **options):\n    return _interrupt(value, **options)\n"
REFACTORINGS = {
    "helper": ("def interrupt(", f"{WRAPPER}def _interrupt("),
    "no test for truth": ("if scratchpad.resume:", "if len(scratchpad.resume) > 0:"),
    "copied answers": ("scratchpad.resume[idx]", "scratchpad.resume.copy()[idx]"),
    "renamed variable": ("adapter", "validator"),
    "other value": ("return validated", "return [validated]"),
}


@pytest.fixture
def install(monkeypatch):
    def install(old="", new="", newer="langgraph"):
        assert old in SOURCE
        names, real = dict(vars(types)), metadata.version
        exec(f"from __future__ import annotations\n{SOURCE.replace(old, new)}", names)
        monkeypatch.setattr(types, "interrupt", names["interrupt"])
        monkeypatch.setattr(metadata, "version", lambda n: "9.0.0" if n == newer else real(n))

    _self_check._problem.cache_clear()
    yield install
    _self_check._problem.cache_clear()


def define():
    def ask(state):
        return {"answer": types.interrupt("pay?")}

    class Approval(HostedGraph):
        graph = StateGraph(dict).add_node(ask).add_edge(START, "ask").compile()

    return Approval


def status_after_an_answer(kind):
    with Harness(kind) as harness:
        harness.start("a", kind=kind, task={"answer": None})
        harness.send("a", "yes")
        return harness.state("a").status


@pytest.mark.parametrize("refactoring", REFACTORINGS)
def test_each_graph_is_refused_if_answers_would_not_arrive(install, refactoring):
    install(*REFACTORINGS[refactoring])
    for _ in range(2):
        with pytest.raises(ConfigError, match=r"Approval cannot .*langgraph 9\.0\.0.* tested with"):
            define()


def test_another_checkpoint_package_is_checked_too(install):
    install(*REFACTORINGS["helper"], newer="langgraph-checkpoint")
    with pytest.raises(ConfigError, match="did not take its answers"):
        define()


def test_the_tested_version_is_not_checked_and_the_refactoring_does_lose_answers(install):
    install(*REFACTORINGS["helper"], newer=None)
    assert status_after_an_answer(define()) == "interrupted"


def test_a_compatible_version_is_accepted_silently_also_in_an_event_loop(install, caplog):
    async def main():
        return define()

    install("idx", "position")
    assert status_after_an_answer(asyncio.run(main())) == "done"
    assert not [each for each in caplog.records if each.levelname in ("WARNING", "ERROR")]

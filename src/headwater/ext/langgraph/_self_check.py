"""A check that answers reach their questions, for versions of LangGraph that were not tested.

Delivering an answer relies on the internals of ``interrupt()``. If those change, nothing raises:
the graph only asks its question again, for ever.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import cache
from typing import Any, TypedDict

from langgraph import types
from langgraph.graph import START, StateGraph
from langsmith import tracing_context

from headwater import HostedAgent
from headwater.diagnostics.text import error_text
from headwater.ext._common import incompatible, is_tested
from headwater.ext.langgraph._saver import HeadwaterSaver

_AGENT = "headwater-self-check"
_ANSWERS = {"approve": True, "notify": False}


class _Answered(TypedDict):
    answers: dict[str, Any]


def check_langgraph(base: type, subclass: type[HostedAgent]) -> None:
    """Raise ``ConfigError`` unless a new subclass of ``HostedGraph`` would get its answers."""
    if subclass.__module__ != __name__ and (problem := _problem(base)):
        raise incompatible(
            f"{subclass.__name__} cannot be hosted: with this LangGraph, a trial of interrupt() "
            f"and its answer failed ({problem})",
            "langgraph",
        )


@cache
def _problem(base: type[HostedAgent]) -> str:
    if is_tested("langgraph"):
        return ""
    # The caller may be within an event loop, a step or a graph.
    with ThreadPoolExecutor(1, _AGENT) as thread:
        trial = thread.submit(_run_trial, base)
    return error_text(error) if (error := trial.exception()) else trial.result()


def _run_trial(base: type[HostedAgent]) -> str:
    from headwater.testing import Harness

    order = list(_ANSWERS)

    def ask(state: _Answered) -> _Answered:
        return {"answers": {each: types.interrupt(each) for each in order}}

    graph = StateGraph(_Answered).add_node(ask).add_edge(START, "ask").compile(HeadwaterSaver())
    settings = {"__module__": __name__, "graph": graph, "deadline": timedelta(minutes=1)}
    kind = type("SelfCheck", (base,), settings)
    with tracing_context(enabled=False), Harness(kind, max_steps=20) as harness:
        harness.start(_AGENT, kind=kind, task={"answers": {}})
        order.reverse()  # an answer that goes by position now reaches the wrong question
        for question, answer in _ANSWERS.items():
            asked = harness.state(_AGENT).data.get("interrupts", ())
            if (values := [each["value"] for each in asked]) != [question]:
                return f"the graph asked {values}, not {[question]}"
            harness.send(_AGENT, answer, topic=asked[0]["id"])
        if harness.status(_AGENT) != "done":
            return "the graph did not take its answers"
        found = harness.result(_AGENT)["answers"]
    return "" if found == _ANSWERS else f"the graph got the answers {found}, not {_ANSWERS}"

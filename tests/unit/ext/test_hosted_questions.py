"""An answer reaches the question that was shown, and no other."""

import asyncio
import operator
from itertools import count
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import AIMessage
from langgraph.errors import GraphInterrupt
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, Interrupt, RetryPolicy, Send, interrupt

from examples.mock_chat_model import MockChatModel
from headwater import Wait
from headwater.errors import AnswerRefused
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph._questions import comparable
from headwater.testing import Harness, crash_at_every_point
from tests.support.answers import answer_open
from tests.support.hosting import ID, THREAD, answer, data, hosting, line, outside, shown, unused


def form(*questions):
    return lambda _: {"said": {question: interrupt(question) for question in questions}}


def refunds(order, decided):
    """Tools in one task, which ask in the order that the list ``order`` has at that time."""
    turns = {}

    async def refund(amount: int) -> str:
        """Refund an order."""
        turns.setdefault(amount, asyncio.Event())
        for earlier in order[: order.index(amount)]:
            await turns.setdefault(earlier, asyncio.Event()).wait()
        turns[amount].set()
        decided.add((amount, interrupt(f"Refund {amount}?", response_schema=bool)))
        return "decided"

    async def tools(state, config):
        turns.clear()
        calls = [{"name": "refund", "args": {"amount": n}, "id": str(n)} for n in sorted(order)]
        return await ToolNode([refund]).ainvoke({"messages": [AIMessage("", tool_calls=calls)]})

    return StateGraph(MessagesState).add_node(tools).add_edge(START, "tools").compile()


@pytest.mark.slow
def test_tools_that_ask_in_another_order_get_their_own_answers():
    order, decided = [], set()
    kind = hosting(refunds(order, decided))

    def scenario(harness):
        order[:] = 20, 9000
        decided.clear()
        harness.start(ID, kind=kind, task={"messages": []})
        order.reverse()
        answer(harness, "Refund 20?", True)
        assert decided <= {(20, True)}
        answer(harness, "Refund 9000?", False)
        harness.result(ID)
        assert (decided, unused(harness)) == ({(20, True), (9000, False)}, [])

    crash_at_every_point(scenario, kind)


def in_task(node):
    asking = task(name="asking")(node)
    return entrypoint()(lambda given: asking(given).result())


def in_function(node):
    return line(outer=lambda given: line(ask=node).invoke(given))


SHAPES = {
    "node": lambda node: line(ask=node),
    "subgraph": lambda node: line(outer=line(ask=node)),
    "called subgraph": in_function,
    "entrypoint": entrypoint(),
    "task": in_task,
}


@pytest.mark.parametrize("shape", SHAPES)
def test_a_deploy_adds_and_reorders_questions(shape):
    kind = hosting(SHAPES[shape](form("name?", "age?")))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        answer(harness, "name?", "river")
        kind.graph = SHAPES[shape](form("sure?", "age?", "name?"))
        answer(harness, "age?", None)
        assert "its answer is kept" in data(harness)["refused"]
        answer(harness, "sure?", "yes")
        assert harness.result(ID) == {"said": {"sure?": "yes", "age?": None, "name?": "river"}}
        assert not unused(harness)
        assert "refused" not in data(harness)


@pytest.mark.long
@pytest.mark.parametrize("shape", SHAPES)
def test_equal_questions_get_an_answer_each_wherever_the_node_dies(shape):
    kind = hosting(SHAPES[shape](lambda _: {"said": [interrupt("next?") for _ in range(3)]}))

    def scenario(harness):
        harness.start(ID, kind=kind, task={"n": 1})
        first = shown(harness)["next?"]
        answer(harness, "next?", "a")
        with pytest.raises(AnswerRefused):
            harness.send(ID, "again", topic=first)
        answer(harness, "next?", "a")
        answer(harness, "next?", "b")
        assert (harness.result(ID), unused(harness)) == ({"said": ["a", "a", "b"]}, [])

    crash_at_every_point(scenario, kind)


def test_a_changed_question_has_another_id_and_the_old_answer_is_reported():
    kind = hosting(line(ask=form("Refund 20?")))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        kind.graph, old = line(ask=form("Refund 9000?")), shown(harness)["Refund 20?"]
        harness.send(ID, "yes")
        assert shown(harness)["Refund 9000?"] != old
        harness.send(ID, "yes!", topic=old)
        answer(harness, "Refund 9000?", "no")
        assert harness.result(ID) == {"said": {"Refund 9000?": "no"}}
        assert unused(harness) == ["yes!", "yes"]


def test_a_question_with_a_timestamp_needs_identify():
    clock = count()
    kind = hosting(line(ask=lambda _: {"said": interrupt({"pay": 20, "at": next(clock)})}))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        harness.send(ID, "first")
        assert "identify()" in data(harness)["refused"]
        kind.identify = lambda self, question: question["pay"]
        answer_open(harness, ID, "second")
        assert (harness.result(ID), unused(harness)) == ({"said": "second"}, ["first"])


def test_the_order_of_a_set_is_no_part_of_a_question():
    assert list({0, 8}) != list({8, 0} - {0} | {0})
    assert comparable({"a": ({0, 8},)}) == comparable({"a": [{8, 0} - {0} | {0}]})


class Order(TypedDict, total=False):
    amount: int
    note: str
    paid: Annotated[list, operator.add]


def approve(order):
    return {"paid": [order["amount"]] if interrupt(f"Refund {order['amount']}?") else []}


def order_graph(node=approve):
    return StateGraph(Order).add_node("ask", node).add_edge(START, "ask").compile()


@pytest.mark.slow
@pytest.mark.parametrize("nested", [False, pytest.param(True, marks=pytest.mark.long)])
def test_an_answer_follows_update_state_if_the_question_is_the_same(nested):
    kind = hosting(order_graph(order_graph()) if nested else order_graph())

    def scenario(harness):
        harness.start(ID, kind=kind, task={"amount": 20})
        outside(harness, kind).update_state(THREAD, {"note": "urgent"}, as_node=START)
        answer(harness, "Refund 20?", True)
        assert harness.result(ID) == {"amount": 20, "note": "urgent", "paid": [20]}
        assert not unused(harness)

    crash_at_every_point(scenario, kind)


def test_an_answer_does_not_follow_update_state_to_another_question():
    kind = hosting(order_graph())
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"amount": 20})
        outside(harness, kind).update_state(THREAD, {"amount": 9000}, as_node=START)
        answer(harness, "Refund 20?", True)
        assert ([*shown(harness)], unused(harness)) == (["Refund 9000?"], [True])


@pytest.mark.parametrize("is_swept", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_wake_makes_it_look_at_its_thread(is_swept):
    kind = hosting(order_graph())

    def scenario(harness):
        harness.start(ID, kind=kind, task={"amount": 20})
        graph, before = outside(harness, kind), shown(harness)
        harness.wake(ID)
        graph.update_state(THREAD, {"note": "urgent"}, as_node=START)
        harness.wake(ID)
        assert shown(harness) == before
        graph.update_state(THREAD, {"amount": 9000}, as_node=START)
        harness.wake(ID)
        assert [*shown(harness)] == ["Refund 9000?"]
        graph.invoke(Command(resume=True), THREAD)
        harness.wake(ID)
        assert harness.result(ID)["paid"] == [9000]

    if is_swept:
        crash_at_every_point(scenario, kind)
    else:
        with Harness(kind) as harness:
            scenario(harness)


def test_equal_questions_of_parallel_tasks_stay_apart():
    def ask(amount):
        return {"paid": [(amount, interrupt("Refund?"))]}

    builder = StateGraph(Order).add_node(ask)
    builder.add_conditional_edges(START, lambda _: [Send("ask", 20), Send("ask", 9000)])
    kind = hosting(builder.compile())
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"note": ""})
        outside(harness, kind).update_state(THREAD, {"note": "urgent"}, as_node=START)
        harness.send(ID, "for either")
        assert unused(harness) == ["for either"]
        for each in outside(harness, kind).get_state(THREAD).tasks:
            harness.send(ID, each.path[1], topic=each.interrupts[0].id)
        assert harness.result(ID)["paid"] == [[20, 0], [9000, 1]]


@pytest.mark.parametrize("questions", [["a?"], ["a?", "b?"]], ids=["to its end", "in a node"])
def test_an_answer_from_outside_comes_first_and_reaches_no_later_question(questions):
    kind = hosting(line(ask=form(*questions)))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        outside(harness, kind).invoke(Command(resume="outside"), THREAD)
        answer(harness, "a?", "late")
        assert unused(harness) == ["late"]
        if "b?" in questions:
            answer(harness, "b?", "own")
        assert [*harness.result(ID)["said"].values()] == ["outside", "own"][: len(questions)]


def test_a_plain_graph_continues_what_a_hosted_one_has_begun():
    kind = hosting(line(ask=form("a?", "b?")))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        answer(harness, "a?", 1)
        output = outside(harness, kind).invoke(Command(resume={shown(harness)["b?"]: 2}), THREAD)
        assert output == {"said": {"a?": 1, "b?": 2}}


def test_a_retry_of_a_node_gets_the_same_answers():
    failures = [ConnectionError()]

    def ask(_):
        said = [interrupt("next?"), interrupt("next?")]
        if failures:
            raise failures.pop()
        return {"said": said}

    builder = StateGraph(dict).add_node(ask, retry_policy=RetryPolicy(0, jitter=False))
    kind = hosting(builder.add_edge(START, "ask").compile())
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        harness.send(ID, 1)
        answer_open(harness, ID, 2)
        assert (harness.result(ID), failures) == ({"said": [1, 2]}, [])


def test_a_graph_on_another_server_gets_its_answer_by_the_id():
    def remote(_, config):
        if said := config["configurable"].get("__pregel_resume_map"):
            return {"said": said}
        raise GraphInterrupt([Interrupt("far?", id="f" * 32)])

    kind = hosting(line(remote=remote))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        answer(harness, "far?", "yes")
        assert (harness.result(ID), unused(harness)) == ({"said": {"f" * 32: "yes"}}, [])


@pytest.mark.parametrize("mode", ["batched", "per_call"])
@pytest.mark.parametrize("is_swept", [False, pytest.param(True, marks=pytest.mark.long)])
def test_langchains_approvals(mode, is_swept):
    paid = set()

    def pay(invoice: int) -> str:
        """Pay an invoice."""
        paid.add(invoice)
        return "paid"

    approval = HumanInTheLoopMiddleware({"pay": True}, interrupt_mode=mode)
    middleware = [approval, HeadwaterMiddleware(idempotent=True)]
    kind = hosting(create_agent(MockChatModel(), [pay], middleware=middleware))

    def decision(call):
        return {"type": "approve" if call["args"]["invoice"] == 20 else "reject"}

    def scenario(harness):
        paid.clear()
        harness.start(ID, kind=kind, task={"messages": ["Pay 20 and 9000."]})
        for each in data(harness)["interrupts"]:
            calls = each["value"].get("action_requests")
            said = {"decisions": [*map(decision, calls)]} if calls else decision(each["value"])
            harness.send(ID, said, topic=each["id"], run=False)
        harness.advance(0)
        harness.result(ID)
        assert (paid, unused(harness)) == ({20}, [])

    if is_swept:
        crash_at_every_point(scenario, kind)
    else:
        with Harness(kind) as harness:
            scenario(harness)


def leave_as_the_last_release(harness, kind, given, answers, taken=None, *, is_given=False):
    """Its states had no ``questions``, and it gave LangGraph each answer by the id."""
    graph = outside(harness, kind)

    async def program(agent):
        asked = (await graph.ainvoke(given, THREAD))["__interrupt__"][-1]
        for each in answers:
            output = await graph.ainvoke(Command(resume={asked.id: each}), THREAD)
            asked = output["__interrupt__"][-1]
        if is_given:
            await graph.ainvoke(Command(resume={asked.id: taken}), THREAD)
        async with agent.change() as state:
            state.data.update(run_id="old", interrupts=[{"id": asked.id, "value": asked.value}])
            state.status = "interrupted" if taken is None else "running"
            if taken is None:
                state.then(Wait(["", asked.id]))
            else:
                state.data.update(answer=[asked.id, taken], interrupts=[])

    harness.start(ID, kind=kind, task=given, run=False)
    harness.call(ID, program)
    harness.advance(0)


@pytest.mark.parametrize("shape", ["node", "subgraph", "task"])
@pytest.mark.parametrize("stage", ["shown", "taken", "given"])
@pytest.mark.parametrize("is_woken", [False, True])
def test_agents_of_the_last_release_continue(shape, stage, is_woken):
    kind = hosting(SHAPES[shape](lambda _: {"said": [interrupt("next?") for _ in range(4)]}))
    with Harness(kind) as harness:
        taken = None if stage == "shown" else "a"
        leave_as_the_last_release(harness, kind, {"n": 1}, "ba", taken, is_given=stage == "given")
        if is_woken:
            harness.wake(ID)
        for each in "ac" if stage == "shown" else "c":
            answer(harness, "next?", each)
        assert (harness.result(ID), unused(harness)) == ({"said": [*"baac"]}, [])


def test_both_releases_take_turns_in_a_rolling_upgrade():
    kind = hosting(line(ask=form("a?", "b?", "c?")))

    async def answer_as_the_last_release(agent):
        resume = Command(resume={shown(harness)["b?"]: 2})
        asked = (await outside(harness, kind).ainvoke(resume, THREAD))["__interrupt__"][-1]
        async with agent.change() as state:
            state.data["interrupts"] = [{"id": asked.id, "value": asked.value}]
            state.then(Wait(["", asked.id]))

    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        answer(harness, "a?", 1)
        harness.call(ID, answer_as_the_last_release)
        answer(harness, "c?", 3)
        assert harness.result(ID) == {"said": {"a?": 1, "b?": 2, "c?": 3}}


@pytest.mark.parametrize("answers", [[], [True]])
def test_a_question_of_the_last_release_keeps_its_answer_in_another_order(answers):
    order, decided = [20, 9000], set()
    kind = hosting(refunds(order, decided))
    with Harness(kind) as harness:
        leave_as_the_last_release(harness, kind, {"messages": []}, answers)
        order.reverse()
        while harness.state(ID).status == "interrupted":
            (question,) = shown(harness)
            answer(harness, question, question == "Refund 20?")
        assert decided == {(20, True), (9000, False)}

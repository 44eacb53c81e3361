"""A call of a subgraph or a task gets its own answers and result, in whatever order it comes."""

import asyncio
import time
import uuid
from datetime import UTC, datetime
from itertools import count

import pytest
from langchain_core.messages import HumanMessage
from langgraph.func import task
from langgraph.types import Command, interrupt

from headwater import AgentFailed
from headwater.testing import Harness, crash_at_every_point
from tests.support.answers import answer_open
from tests.support.hosting import ID, THREAD, answer, data, hosting, line, outside, shown, unused


def approve(given):
    return {"said": interrupt(f"Refund {given['amount']}?")}


CALLEES = {
    "subgraph": lambda node: line(ask=node).invoke,
    "task": lambda node: lambda given: task(name="ask")(node)(given).result(),
}
callees = pytest.mark.parametrize("callee", CALLEES.values(), ids=CALLEES)


def refunds(call, amounts, more=dict):
    return line(all=lambda _: {str(n): call({"amount": n, **more()})["said"] for n in amounts})


def answer_all(harness):
    asked = []
    while harness.state(ID).status == "interrupted" and len(asked) < 5:
        asked.append(next(iter(shown(harness))))
        answer(harness, asked[-1], asked[-1] == "Refund 10?")
    return asked


@pytest.mark.parametrize("is_task", [False, True])
@pytest.mark.parametrize("is_swept", [False, pytest.param(True, marks=pytest.mark.long)])
def test_parallel_calls_in_another_order(is_task, is_swept):
    order = []

    @task
    async def asking(given):
        return approve(given)

    async def both(_):
        call, first = asking if is_task else line(ask=approve).ainvoke, asyncio.Event()

        async def refund(amount):
            if amount != order[0]:
                await first.wait()
            first.set()
            return (await call({"amount": amount}))["said"]

        said = await asyncio.gather(refund(10), refund(9000), return_exceptions=True)
        for each in said:
            if isinstance(each, BaseException):
                raise each
        return {"said": said}

    kind = hosting(line(both=both))

    def scenario(harness):
        order[:] = 10, 9000
        harness.start(ID, kind=kind, task={"n": 1})
        order.reverse()
        assert sorted(answer_all(harness)) == ["Refund 10?", "Refund 9000?"]
        assert (harness.result(ID), unused(harness)) == ({"said": [True, False]}, [])

    if is_swept:
        crash_at_every_point(scenario, kind)
    else:
        with Harness(kind) as harness:
            scenario(harness)


def fresh():
    now = datetime.now(UTC)
    message = HumanMessage(f"It is {now}.", id=str(uuid.uuid4()))
    return {"messages": [message], "at": [now, time.time(), time.time_ns()]}


@callees
@pytest.mark.parametrize("more", [dict, fresh])
@pytest.mark.parametrize("before", [[10], [10, 9000]], ids=["added", "moved"])
def test_a_deploy_puts_another_call_first(callee, more, before):
    kind = hosting(refunds(callee(approve), before, more))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        if 9000 in before:
            answer(harness, "Refund 10?", True)
        kind.graph = refunds(callee(approve), [9000, 10], more)
        assert answer_all(harness) == ["Refund 10?", "Refund 9000?"][len(before) - 1 :]
        assert (harness.result(ID), unused(harness)) == ({"10": True, "9000": False}, [])


@callees
def test_equal_calls_run_once_each(callee):
    ran = []
    call = callee(lambda _: {"said": ran.append(1) or len(ran)})

    def node(_):
        return {"said": [call({"n": 1})["said"], call({"n": 1})["said"], interrupt("ok?")]}

    kind = hosting(line(node=node))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        harness.send(ID, "yes")
        assert harness.result(ID) == {"said": [1, 2, "yes"]}


@callees
def test_a_finished_call_with_a_new_random_id_is_not_repeated(callee):
    paid = []
    pay = callee(lambda given: {"receipt": paid.append(given) or "paid"})
    kind = hosting(line(all=lambda _: pay({"key": uuid.uuid4()}) | {"said": interrupt("Send?")}))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        harness.send(ID, "yes")
        assert (harness.result(ID)["receipt"], len(paid)) == ("paid", 1)


@callees
def test_an_id_from_the_state_tells_calls_apart(callee):
    orders, call = [str(uuid.uuid4()) for _ in range(2)], callee(approve)

    def graph(first):
        return line(all=lambda s: {n: call({"amount": n})["said"] for n in s["orders"][first:]})

    kind = hosting(graph(1))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"orders": orders})
        kind.graph = graph(0)
        answer(harness, f"Refund {orders[1]}?", True)
        answer(harness, f"Refund {orders[0]}?", False)
        assert harness.result(ID) == {orders[0]: False, orders[1]: True}


def test_another_changing_input_needs_identify_call():
    keys = count()
    kind = hosting(refunds(line(ask=approve).invoke, [10], lambda: {"key": next(keys)}))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        kind.identify_call = lambda self, name, given: given["amount"]
        harness.send(ID, "first")
        assert "identify_call()" in data(harness)["refused"]
        answer_open(harness, ID, "second")
        assert (harness.result(ID), unused(harness)) == ({"10": "second"}, ["first"])


@pytest.mark.parametrize("name", ["fraud", "LangGraph"])
def test_another_graph_does_not_get_a_finished_result(name):
    pay, fraud = line(pay=lambda _: {"by": "pay"}), line(check=lambda _: {"by": "fraud"})
    fraud.name = name

    def calling(*graphs):
        return line(all=lambda s: {"by": [*(g.invoke(s)["by"] for g in graphs), interrupt("?")]})

    kind = hosting(calling(pay))
    with Harness(kind, retry=True) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        kind.graph = calling(fraud, pay)
        harness.send(ID, "yes")
        if name == "fraud":
            assert harness.result(ID) == {"by": ["fraud", "pay", "yes"]}
        else:
            harness.advance("1h")
            with pytest.raises(AgentFailed, match=r"paused: .*has finished this call"):
                harness.result(ID)


@callees
def test_a_plain_graph_continues_the_calls(callee):
    kind = hosting(refunds(callee(approve), [10, 9000]))
    with Harness(kind) as harness:
        harness.start(ID, kind=kind, task={"n": 1})
        answer(harness, "Refund 10?", True)
        output = outside(harness, kind).invoke(Command(resume="no"), THREAD)
        assert output == {"10": True, "9000": "no"}

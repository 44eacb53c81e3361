"""Endless iterators and huge texts are refused in every call, with little memory."""

import operator
import signal
import tracemalloc
from itertools import count, repeat

import pytest

import headwater
from headwater import AgentState, ConfigError, TooLarge
from headwater.ext.langchain import HeadwaterMiddleware
from headwater.ext.langgraph import HeadwaterSaver
from headwater.functions.calls.identity import label_of
from headwater.kafka.produce.user_records import as_parts
from headwater.state import input_limits
from headwater.state.drafts import operands
from headwater.state.drafts.draft import Recorder
from headwater.state.values.conversion import Types
from headwater.testing import Harness
from headwater.web import Exposed
from headwater.web.routes import build_app

MOST = 1000
LIMIT = 1 << 20
HUGE = "é" * 20_000_000


class Waiting(headwater.HostedAgent):
    def step(self, agent):
        return headwater.Wait("never")


@pytest.fixture(scope="module")
def hw():
    with Harness(Waiting, max_state_bytes=LIMIT) as harness:
        harness.start("hosted", kind=Waiting)
        with harness.hw.agent("a") as agent, agent.change() as state:
            state.step = 1
        yield harness.hw


@pytest.fixture
def few_items(monkeypatch):
    for module in (input_limits, operands):
        monkeypatch.setattr(module, "MOST_ITEMS", MOST)


def endless(items):
    """Fails the test where an endless iterator would exhaust the memory."""
    yield from (item for _, item in zip(range(3 * MOST), items, strict=False))
    pytest.fail("it has read on")


def assert_refused(call, error=(ConfigError, TooLarge)):
    tracemalloc.start()
    try:
        with pytest.raises(error) as caught:
            call()
        assert tracemalloc.get_traced_memory()[1] < 4 * LIMIT
    finally:
        tracemalloc.stop()
    assert len(str(caught.value)) < 500


def recorder():
    document = AgentState("a", data={"set": {0}, "map": {}}, messages=[0]).to_document()
    return Recorder(document, types=Types(max_bytes=LIMIT))


def pairs(items):
    return zip(count(), items, strict=False)


SET_METHODS = [
    *("update", "intersection_update", "difference_update", "symmetric_difference_update"),
    *("union", "intersection", "difference", "symmetric_difference"),
    *("issubset", "issuperset", "isdisjoint", "__rsub__"),
]
EDITS = [
    lambda state, items: state.messages.extend(items),
    lambda state, items: operator.iadd(state.messages, items),
    lambda state, items: items + state.messages,
    lambda state, items: operator.setitem(state.messages, slice(0, 1), items),
    lambda state, items: operator.setitem(state.messages, slice(None, None, 2), items),
    lambda state, items: state.data.update(pairs(items)),
    lambda state, items: operator.ior(state.data["map"], pairs(items)),
    lambda state, items: state.data | pairs(items),
    lambda state, items: pairs(items) | state.data,
    lambda state, items: operator.ior(state.data["set"], items),
    *(lambda state, items, n=n: getattr(state.data["set"], n)(items) for n in SET_METHODS),
]


@pytest.mark.usefixtures("few_items")
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize(
    "item", [lambda _: None, lambda n: f"{n:50000}", lambda n: (n, (f"{n:50000}",))]
)
def test_a_view_refuses_an_endless_iterator(edit, item):
    own = recorder()
    assert_refused(lambda: edit(own.view, endless(map(item, count()))), TooLarge)
    assert own.document == recorder().document


@pytest.mark.usefixtures("few_items")
def test_a_view_takes_an_iterator_up_to_the_limit_and_more_of_known_length():
    state = recorder().view
    state.data["map"].update(pairs(range(MOST)), last=1)
    state.messages *= 2 * MOST
    state.messages.extend(range(2 * MOST))
    state.data["set"].update(iter(range(MOST)))
    assert state.data == {"map": {n: n for n in range(MOST)} | {"last": 1}, "set": {*range(MOST)}}
    assert len(state.messages) == 4 * MOST
    for too_many in (iter(range(MOST + 1)), range(10**12), range(10**30)):
        with pytest.raises(TooLarge, match=r"messages: .* pass a list"):
            state.messages.extend(too_many)


@pytest.mark.usefixtures("few_items")
@pytest.mark.parametrize(
    ("item", "call"),
    [
        ("a", lambda hw, items: list(hw.open_many(items))),
        ("a", lambda hw, items: list(hw.recover_many(items))),
        ("a", lambda hw, items: list(hw.rehearse(items, print))),
        ("a", lambda hw, items: hw.reconstruct(items)),
        ("a", lambda hw, items: hw.derive("b", print, agents=items)),
        ("a", lambda hw, items: hw.derive("b", print, topics=items)),
        ("a", lambda hw, items: hw.agents(waiting_for=items)),
        ("a", lambda hw, items: hw.agents(labels=pairs(items))),
        ("a", lambda hw, items: hw.set_labels("a", pairs(items))),
        ("idle", lambda hw, items: hw.agents(status=items)),
        ("a", lambda _, items: headwater.Wait(items)),
        ("data", lambda _, items: Exposed(Waiting, show=items)),
        (None, lambda _, items: build_app(items, None)),
        (int, lambda _, items: Types(items)),
        (int, lambda _, items: Harness(types=items)),
        (int, lambda _, items: headwater.connect(types=items)),
        ("crash 1", lambda _, items: Harness(faults=items)),
        (signal.SIGUSR1, lambda hw, items: headwater.checkpoint_on_signals(hw, items).__enter__()),
        (("k", b"v"), lambda _, items: as_parts(b"", None, items, ConfigError)),
        ("a", lambda _, items: HeadwaterMiddleware(idempotent=items)),
        ("a", lambda hw, items: HeadwaterSaver(hw, labels=items)),
        ("a", lambda hw, items: HeadwaterSaver(hw).prune(items)),
    ],
)
def test_a_call_refuses_an_endless_iterator(hw, item, call):
    assert_refused(lambda: call(hw, endless(repeat(item))), ConfigError)


@pytest.mark.usefixtures("few_items")
def test_gather_refuses_an_endless_iterator():
    @headwater.function
    def parent(ctx, task):
        assert_refused(lambda: ctx.gather(endless(repeat("child"))), ConfigError)
        return "refused"

    with Harness(parent) as harness:
        harness.start("p", kind=parent)
        assert harness.result("p") == "refused"


def in_session(use):
    def call(hw):
        with hw.agent("a") as agent:
            use(agent)

    return call


def in_change(use):
    def change(agent):
        with agent.change() as state:
            use(state)

    return in_session(change)


TAKE_AN_ID = ["open", "get", "recover", "status", "labels", "snapshots", "checkpoints", "inbox"]
TAKE_AN_ID += ["result", "stop", "cancel", "wake", "delete", "shared", "checkpoint", "locate"]


@pytest.mark.parametrize(
    "call",
    [
        *(operator.methodcaller(name, HUGE) for name in TAKE_AN_ID),
        lambda hw: list(hw.recover_many([HUGE])),
        lambda hw: hw.open("b", session=HUGE),
        lambda hw: hw.open("b", request=HUGE),
        lambda hw: hw.open("b", kind=HUGE),
        lambda hw: hw.open("b", claim=HUGE),
        lambda hw: hw.open("b", timeout=HUGE),
        lambda hw: hw.start(HUGE, kind=Waiting),
        lambda hw: hw.fork("a", 1, HUGE),
        lambda hw: hw.set_labels("a", {HUGE: "x"}),
        lambda hw: hw.set_labels("a", {"x": HUGE}),
        lambda hw: hw.agents(labels={"x": HUGE}),
        lambda hw: hw.agents(after=HUGE),
        lambda hw: hw.agents(status=HUGE),
        lambda hw: hw.agents(waiting_for=HUGE),
        lambda hw: hw.send("hosted", 1, topic=HUGE),
        lambda hw: hw.send("hosted", 1, key=HUGE),
        lambda hw: hw.at("a", HUGE),
        lambda hw: hw.at("a", label=HUGE),
        lambda hw: hw.diff("a", 1, HUGE),
        lambda hw: hw.restore("a", HUGE),
        lambda hw: hw.get("a", after=HUGE),
        lambda hw: hw.get("a", level=HUGE),
        lambda hw: hw.checkpoint("a", label=HUGE),
        lambda hw: hw.delete_checkpoint("a", HUGE),
        lambda hw: hw.export_checkpoint("a", HUGE),
        lambda hw: hw.report_failure("a", "subject", "text", key=HUGE),
        lambda hw: hw.schedule(HUGE, kind=Waiting, cron="@daily"),
        lambda hw: hw.schedule("s", kind=Waiting, cron="@daily", zone=HUGE),
        lambda hw: hw.shared("shared").write({HUGE: 1}),
        lambda _: headwater.Wait(HUGE),
        lambda _: headwater.Limit(HUGE, concurrency=1),
        lambda _: headwater.Limit("l", concurrency=1).key(HUGE),
        lambda _: label_of(HUGE),
        in_session(lambda agent: agent.effect(HUGE).__enter__()),
        in_session(lambda agent: agent.effect("pay", key=HUGE).__enter__()),
        in_session(lambda agent: agent.wait_for_message(HUGE, timeout=0)),
        in_change(lambda state: state.inbox.take(HUGE)),
        in_change(lambda state: operator.setitem(state.data, HUGE, 1)),
        in_change(lambda state: state.data.update({HUGE: 1})),
        in_change(lambda state: operator.setitem(state.data, "k", {HUGE: 1})),
    ],
)
def test_a_huge_text_is_neither_copied_nor_quoted(hw, call):
    assert_refused(lambda: call(hw))

"""An id or a key names one request, on the Harness."""

import asyncio
import json
from dataclasses import dataclass, field
from typing import Literal
from uuid import UUID, uuid4

import pytest
from fastapi.testclient import TestClient
from pydantic import BaseModel

import headwater
from headwater import (
    AgentCancelled,
    AgentExists,
    AsyncClient,
    Failed,
    HostedAgent,
    KeyReused,
    Migrations,
    Source,
    Wait,
)
from headwater.fleet.records import RouteStatus
from headwater.log.messages.inboxes import inbox_id
from headwater.state.drafts.spawn import REQUESTS
from headwater.state.runtime.entries import set_runtime
from headwater.state.runtime.lifecycle import FIRST_TASK
from headwater.testing import Harness
from headwater.web import Caller, Exposed, app


@dataclass
class Item:
    name: str
    count: int = 1


@dataclass
class Ticket:
    text: str
    id: UUID = field(default_factory=uuid4)


class Yes(BaseModel):
    answer: Literal["yes"] = "yes"


class No(BaseModel):
    answer: Literal["no"] = "no"


class Desk(HostedAgent):
    types = Item, Ticket
    sources = (Source("letters", key=lambda record: "k", message_topic=""),)

    def step(self, agent):
        with agent.change() as state:
            for message in state.inbox.take():
                state.messages.append(message.payload)
                state.inbox.reply(message, len(state.messages))
                if message.topic == "task":
                    state.task = message.payload
                if message.topic == "spawn":
                    state.spawn("child", kind=Desk, task=Item("tea"))
        return Wait("*")


@headwater.function
def order(ctx):
    try:
        ctx.receive("paid")
    except headwater.Cancelled:
        ctx.publish(refund=ctx.receive("refunded").payload)
        raise


@pytest.fixture
def harness():
    with Harness(Desk, order) as harness:
        yield harness


@pytest.fixture(params=["sync", "async"])
def hw(request, harness):
    class Awaiting:
        def __getattr__(self, name):
            method = getattr(AsyncClient(harness.hw), name)
            return lambda *args, **options: asyncio.run(method(*args, **options))

    return harness.hw if request.param == "sync" else Awaiting()


@pytest.mark.parametrize(
    "other",
    [{"task": Item("secret")}, {"labels": {"user": 2}}, {"labels": {"new": 1}}, {"kind": order}],
)
def test_another_start_is_refused_and_resumes_nothing(harness, hw, other):
    first = {"kind": Desk, "task": Item("tea"), "labels": {"user": 1, "shop": "a"}}
    assert hw.start("a", **first)
    harness.stop("a")
    with pytest.raises(AgentExists, match="first request is stored") as raised:
        hw.start("a", **first | other)
    assert "secret" not in str(raised.value)
    assert (harness.status("a"), harness.state("a").task) == ("stopped", Item("tea"))


@pytest.mark.parametrize(
    "again", [{}, {"task": Item("tea")}, {"task": {"name": "tea"}}, {"labels": {"user": "1"}}]
)
def test_a_repeated_start_resumes_a_stopped_agent(harness, hw, again):
    hw.start("a", kind=Desk, task=Item("tea"), labels={"user": 1, "shop": "a"})
    harness.stop("a")
    assert not hw.start("a", kind="Desk", **again)
    assert harness.status("a") != "stopped"


def test_a_start_is_compared_with_the_first_task_and_not_with_the_present_one(harness):
    harness.start("a", kind=Desk, task="tea", labels={"user": 1})
    harness.send("a", "coffee", topic="task")
    harness.hw.set_labels("a", {"user": 2})
    for user in (1, 2):
        assert not harness.start("a", kind=Desk, task="tea", labels={"user": user})
    with pytest.raises(AgentExists):
        harness.start("a", kind=Desk, task="coffee")


def test_a_start_may_be_repeated_in_the_form_before_or_after_a_migration(harness):
    class Newer(Desk):
        kind, migrations = "Desk", Migrations()

    @Newer.migrations.upgrade(from_version=1)
    def name_the_item(state):
        state.task = {"item": state.task}

    harness.start("a", kind=Desk, task="tea")
    harness.stop("a")
    for _ in range(2):  # before and after the upgrade is stored
        with pytest.raises(AgentExists):
            harness.start("a", kind=Newer, task={"item": "coffee"}, run=False)
        for task in ({"item": "tea"}, "tea"):
            assert not harness.start("a", kind=Newer, task=task, run=False)
        harness.deploy(Newer)
        harness.send("a", 1)


def test_every_first_start_names_its_task(harness):
    harness.start("bare", kind=Desk)
    harness.send("sent", None, topic="spawn", start=Desk, task=Item("tea"))
    harness.hw.fork("sent", harness.hw.get("sent").version, "copy")
    harness.start("copy", kind=Desk)
    for name in ("sent", "child", "copy"):
        assert not harness.start(name, kind=Desk, task=Item("tea"))
    for name in ("bare", "sent", "child", "copy"):
        with pytest.raises(AgentExists):
            harness.start(name, kind=Desk, task=Item("coffee"))


@pytest.mark.parametrize(
    "other", [{"task": Item("coffee")}, {"kind": order}, {"labels": {"n": 2}}, {"topic": "t"}]
)
def test_an_id_names_one_spawn(harness, other):
    first = {"kind": Desk, "task": Item("tea"), "labels": {"n": 1}}
    with harness.hw.agent("parent") as agent:
        for _ in range(2):  # in the change that spawns, and in a later one
            with agent.change() as state:
                state.spawn("child", **first)
                state.spawn("child", kind="Desk", task={"name": "tea"})
                state.spawn("child", kind=Desk)
                with pytest.raises(AgentExists, match="first request is stored"):
                    state.spawn("child", **first | other)
            assert harness.state("child").task == Item("tea")


def test_each_spawn_has_the_task_that_it_was_given(harness):
    task = {}
    with harness.hw.agent("parent") as agent:
        for _ in range(2):
            with agent.change() as state:
                for task["n"] in (1, 2):
                    state.spawn(f"child-{task['n']}", kind=Desk, task=task)
    assert [harness.state(f"child-{n}").task for n in (1, 2)] == [{"n": 1}, {"n": 2}]


def test_a_spawn_repeats_one_of_a_renamed_kind(harness):
    class Counter(Desk):
        former_kinds = ("Desk",)

    with harness.hw.agent("parent") as agent:
        for kind in (Desk, Counter):
            with agent.change() as state:
                state.spawn("child", kind=kind, task="tea")
        assert agent.state.children == {"child": "Desk"}


def test_a_step_repeats_its_first_spawn_and_its_retry():
    class Picky(HostedAgent):
        def step(self, agent):
            with agent.change() as state:
                state.then(Wait(topics=["never"]) if state.task == "tea" else Failed("no"))

    with Harness(Picky) as harness, harness.hw.agent("parent") as agent:
        for _ in range(3):
            with agent.change() as state:
                state.spawn("child", kind=Picky, task="coffee")
                if (has_failed := bool(state.inbox.take("children"))) or state.step:
                    state.spawn("child", kind=Picky, task="tea", topic="again", retry=has_failed)
                    state.step += 1
            harness.advance(1)
        assert (agent.state.step, harness.state("child").task) == (2, "tea")
        with pytest.raises(AgentExists, match="another task"), agent.change() as state:
            state.spawn("child", kind=Picky, task="milk")


def test_a_spawn_of_an_older_release_is_not_compared(harness):
    with harness.hw.agent("parent") as agent:
        with agent.change() as state:
            state.spawn("child", kind=Desk, task="tea")
            set_runtime(state._recorder, REQUESTS, None)
        with agent.change() as state:
            state.spawn("child", kind=Desk, task="coffee")
    assert harness.state("child").task == "tea"


def test_a_message_with_start_and_a_source_reach_an_agent_with_another_task(harness):
    harness.start("a", kind=Desk, task="tea")
    harness.send("a", 1, start=Desk, task="coffee", labels={"new": 1})
    harness.feed("letters", 2, key="a")
    assert (harness.state("a").task, harness.state("a").messages) == ("tea", [1, 2])


def test_an_agent_that_only_a_command_has_started_is_compared_and_reopened(harness):
    with harness.hw.agent("a") as agent, agent.change() as state:
        state.task = "tea"
    harness.hw._directory.set_status("a", "Desk", RouteStatus.DONE, agent.epoch)
    assert not harness.start("a", kind=Desk, task="tea")
    with pytest.raises(AgentExists):
        harness.start("a", kind=Desk, task="coffee")
    assert harness.status("a") == "done"
    harness.send("a", 1, start=Desk)
    assert harness.state("a").messages == [1]


def test_what_an_older_release_has_stored_is_not_compared(harness):
    harness.start("a", kind=Desk, task="tea")
    first = harness.send("a", 10, key="k")
    harness.stop("a")
    with harness.hw.agent("a") as agent, agent.change() as state:
        set_runtime(state._recorder, FIRST_TASK, None)
    inbox = inbox_id("a", harness.hw._recovery.partitions)
    with harness.hw.agent(inbox, claim=None) as agent, agent.change() as state:
        del state.metadata["digests"]
    assert not harness.start("a", kind=Desk, task="coffee", labels={"new": 1})
    assert harness.send("a", 99, key="k") == first


WAYS = {
    "send": lambda hw, *args, **options: hw.send("a", *args, key="k", **options),
    "start": lambda hw, *args, **options: hw.send("a", *args, key="k", start=Desk, **options),
    "call": lambda hw, *args, **options: hw.call("a", *args, key="k", **options),
}


@pytest.mark.parametrize("first", WAYS)
@pytest.mark.parametrize("second", WAYS)
def test_a_key_names_one_message(harness, hw, first, second):
    harness.start("a", kind=Desk)
    WAYS[first](hw, Item("tea"))
    for payload, topic in ((Item("tea", 2), ""), (Item("tea"), "other")):
        with pytest.raises(KeyReused, match="first request is stored"):
            WAYS[second](hw, payload, topic=topic)
    assert WAYS[second](hw, {"count": 1, "name": "tea"}) == (1 if second == "call" else 100)
    harness.advance(0)
    assert harness.state("a").messages == [Item("tea")]


def test_a_key_outlasts_its_message_and_an_undone_deletion(
    harness,
):
    harness.start("a", kind=Desk)
    assert harness.hw.call("a", 10, key="k") == 1
    for number in range(40):
        harness.send("a", number)
    version = harness.hw.get("a").version
    for _ in range(2):
        with pytest.raises(KeyReused):
            harness.hw.call("a", 99, key="k")
        assert harness.hw.call("a", 10, key="k") == 1
        harness.stop("a")
        harness.hw.delete("a")
        harness.hw.restore("a", version)


def test_the_sender_and_the_keys_of_a_source_are_not_compared(harness):
    assert len({harness.send("a", 1, key="k", sender=name, start=Desk) for name in "xy"}) == 1
    harness.feed("letters", 2, key="a")
    for payload in (3, 4):
        harness.feed("letters", payload, key="b")
    harness.send("b", 5, key="k")
    assert ([harness.state(name).messages for name in "ab"], harness.dead_letters) == (
        [[1], [3]],
        [],
    )


def test_a_cancelled_agent_gets_messages_only_until_it_has_cleaned_up(harness, hw):
    harness.start("a", kind=order)
    harness.cancel("a", reason="sold out")
    first = hw.send("a", 5, topic="refunded", key="k")
    harness.advance(0)
    assert (harness.status("a"), harness.state("a").data["refund"]) == ("cancelled", 5)
    for start in (None, order):
        assert hw.send("a", 5, topic="refunded", key="k", start=start) == first
        with pytest.raises(KeyReused):
            hw.send("a", 6, topic="refunded", key="k", start=start)
        for key in (None, "new"):
            with pytest.raises(AgentCancelled, match="sold out"):
                hw.send("a", 5, topic="paid", key=key, start=start)
    assert harness.inbox("a") == []


@pytest.mark.parametrize(
    ("declared", "first", "other"),
    [
        (Ticket, {"text": "a"}, {"text": "b"}),
        (Yes | No, {"answer": "yes"}, {"answer": "no"}),
        (int | None, None, 1),
    ],
)
@pytest.mark.parametrize(
    ("method", "path"),
    [("PUT", "/Desk/2"), ("POST", "/Desk/1/messages/t"), ("POST", "/Desk/1/calls/t")],
)
def test_http_refuses_another_body(harness, declared, first, other, method, path):
    def request(body, method=method, path=path):
        headers = {"Idempotency-Key": "k", "Content-Type": "application/json"}
        return http.request(method, path, content=json.dumps(body), headers=headers)

    exposed = [Exposed(Desk, task=declared, topics={"t": declared})]
    with TestClient(app(lambda: harness.hw, exposed, authorize=lambda *_: Caller("ann"))) as http:
        assert request(first, "PUT", "/Desk/1").status_code == 201
        assert request(first).is_success
        assert request(first).is_success
        refused = request(other)
    assert refused.status_code == 422
    assert "first request is stored" in refused.json()["detail"]


def test_http_and_a_program_repeat_each_others_starts(harness):
    exposed = Exposed(Desk, task=Item)
    harness.start(exposed.agent_id("ann", "1"), kind=Desk, task=Item("tea"))
    with TestClient(app(lambda: harness.hw, [exposed], authorize=lambda *_: Caller("ann"))) as http:
        assert [http.put(f"/Desk/{n}", json={"name": "tea"}).status_code for n in "12"] == [
            200,
            201,
        ]
    assert not harness.start(exposed.agent_id("ann", "2"), kind=Desk, task=Item("tea"))


@pytest.mark.parametrize("start", [None, Desk])
def test_the_repetition_of_a_message_that_a_cancelled_agent_has_left_unread_raises(
    harness, hw, start
):
    harness.start("a", kind=Desk)
    taken = harness.send("a", 1, key="taken")
    harness.stop("a")
    hw.send("a", 2, key="unread")
    harness.cancel("a")
    assert hw.send("a", 1, key="taken", start=start) == taken
    with pytest.raises(AgentCancelled):
        hw.send("a", 2, key="unread", start=start)


@headwater.function
def echo(ctx, turns):
    for _ in range(turns):
        message = ctx.receive("")
        ctx.reply(message, message.payload)


@pytest.mark.parametrize("turns", [1, 2])
def test_a_call_with_the_key_of_a_send_names_that_cause(turns):
    with Harness(echo) as harness:
        harness.start("a", kind=echo, task=turns)
        harness.send("a", 1, key="k")
        with pytest.raises(headwater.CallFailed, match=r"If send\(\) has used the key"):
            harness.hw.call("a", 1, key="k")


@pytest.mark.parametrize("takes", [True, False])
@pytest.mark.parametrize("is_late", [True, False])
def test_a_message_with_start_gives_an_agent_of_a_command_one_more_run(takes, is_late):
    class Commanded(HostedAgent):
        def step(self, agent):
            with agent.change() as state:
                state.step += 1
                state.messages += [each.payload for each in (state.inbox.take() if takes else ())]
            if agent.state.step == 1 and not is_late:
                self.hw.send("a", 1, key="k", start=Commanded)
            return headwater.DONE

    with Harness(Commanded) as harness:
        with harness.hw.agent("a") as agent, agent.change() as state:
            state.task = "tea"
        harness.hw._directory.set_status("a", "Commanded", RouteStatus.RUNNING, agent.epoch)
        harness.advance("1m")
        assert harness.state("a").step == (1 if is_late else 2)
        for _ in range(2):
            harness.send("a", 1, key="k", start=Commanded)
        assert (harness.status("a"), harness.state("a").step) == ("done", 2)
        assert harness.state("a").messages == ([1] if takes else [])

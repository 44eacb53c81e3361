"""Loops with what other kinds have: sources, schedules, children, limits, migrations and HTTP."""

import json
from datetime import UTC, datetime, timedelta

import pytest
from fastapi.testclient import TestClient

import headwater
from headwater import Limit, Migrations, Source
from headwater.testing import Harness, crash_at_every_point
from headwater.web import Caller, Exposed, app

both = pytest.mark.parametrize("is_async", [False, True], ids=["plain", "async"])


def stepping(is_async, change, **options):
    """Makes ``change`` until the step has reached its task, and waits whenever that is false."""

    def plain(agent, steps):
        while agent.state.step < (steps or 1):
            with agent.change() as state:
                state.step += (has_stepped := bool(change(state)))
            if not has_stepped:
                agent.wait_for_message()
        return agent.state.messages

    async def with_tasks(agent, steps):
        while agent.state.step < (steps or 1):
            async with agent.change() as state:
                state.step += (has_stepped := bool(change(state)))
            if not has_stepped:
                await agent.wait_for_message()
        return agent.state.messages

    return headwater.loop(with_tasks if is_async else plain, **{"kind": "notes", **options})


def take(state):
    for message in (messages := state.inbox.take()):
        state.messages.append(message.payload)
        if message.topic == "ask":
            state.inbox.reply(message, len(state.messages))
    return messages


@both
def test_a_source_starts_a_loop(is_async):
    kind = stepping(is_async, take, sources=[Source("orders")])

    def scenario(harness):
        harness.feed("orders", {"cents": 5}, key="order-1")
        assert harness.result("order-1") == [{"cents": 5}]

    crash_at_every_point(scenario, kind)


@both
def test_a_schedule_skips_its_runs_while_a_loop_waits(is_async):
    kind = stepping(is_async, take)
    with Harness(kind, now=datetime(2027, 1, 4, tzinfo=UTC)) as harness:
        harness.hw.schedule("daily", kind=kind, cron="0 4 * * *", task=1, overlap="skip")
        harness.advance("2d")
        harness.send("daily@2027-01-04T04:00:00Z", "go")
        harness.advance("1d")
        runs = harness.agents(kind=kind)
        assert [harness.status(each) for each in runs] == ["done", "waiting"]


@both
def test_a_loop_waits_for_its_child(is_async):
    child = stepping(is_async, lambda state: not state.messages.append("tea"), kind="child")

    def delegate(state):
        state.spawn("a/child", kind=child, task=2)
        return take(state)

    parent = stepping(is_async, delegate)

    def scenario(harness):
        harness.start("a", kind=parent, task=1)
        assert [report["value"] for report in harness.result("a")] == [["tea", "tea"]]

    crash_at_every_point(scenario, parent, child)


@both
def test_a_waiting_loop_keeps_its_place_in_max_running(is_async):
    kind = stepping(is_async, take, max_running=1)
    with Harness(kind) as harness:
        harness.start("a", kind=kind, task=1)
        harness.send("b", "second", start=kind, task=1)
        harness.advance("1h")
        assert harness.state("b").step == 0
        harness.send("a", "first")
        assert (harness.result("a"), harness.result("b")) == (["first"], ["second"])


limit = Limit("model", rate="1/min")


@headwater.loop
def limited(agent):
    for _ in range(3):
        with limit, agent.change() as state:
            state.step += 1


@headwater.loop
async def limited_async(agent):
    for _ in range(3):
        async with limit, agent.change() as state:
            state.step += 1


@pytest.mark.parametrize("kind", [limited, limited_async])
def test_a_limit_paces_a_loop(kind):
    with Harness(kind) as harness:
        began = harness.now()
        harness.start("a", kind=kind)
        assert (harness.status("a"), (harness.now() - began) // timedelta(minutes=1)) == ("done", 2)


def test_a_permit_that_a_waiting_loop_holds_fails_the_test():
    @headwater.loop(max_running=2)
    def holding(agent):
        with Limit("model", concurrency=1):
            agent.wait_for_message()

    with Harness(holding) as harness:
        harness.start("a", kind=holding)
        with pytest.raises(AssertionError, match=r"'b' would wait for ever .* \['a'\] hold"):
            harness.start("b", kind=holding)
        harness.send("a", None)
        assert (harness.status("a"), harness.status("b")) == ("done", "waiting")


@both
def test_a_deploy_migrates_the_state_of_a_waiting_loop(is_async):
    migrations = Migrations()

    @migrations.upgrade(from_version=1)
    def shout(state):
        state.messages[:] = [each.upper() for each in state.messages]

    old, new = stepping(is_async, take), stepping(is_async, take, migrations=migrations)
    with Harness(old) as harness:
        harness.send("a", "tea", start=old, task=2)
        harness.deploy(new)
        harness.send("a", "rice")
        assert harness.result("a") == ["TEA", "rice"]


@both
def test_a_loop_is_served_over_http(is_async):
    kind = stepping(is_async, take)
    exposed = Exposed(kind, task=int, topics={"say": str, "ask": str}, show=["messages"])

    async def anyone(request, action):
        return Caller("u")

    routes = app(lambda: harness.hw, [exposed], authorize=anyone)
    with Harness(kind) as harness, TestClient(routes) as web:
        assert web.put("/notes/a", json=2).is_success
        assert web.get("/notes/a").json()["status"] == "waiting"
        web.post("/notes/a/messages/say", json="tea", headers={"Idempotency-Key": "1"})
        reply = web.post("/notes/a/calls/ask", json="rice", headers={"Idempotency-Key": "2"})
        assert reply.json()["reply"] == 2
        result = web.get("/notes/a/result").json()
        assert result["value"] == ["tea", "rice"]
        last_line = web.get("/notes/a/events").text.strip().splitlines()[-1]
        assert json.loads(last_line.removeprefix("data:")) == result


@both
def test_the_timeline_shows_each_rise_as_a_step(is_async):
    kind = stepping(is_async, take)
    with Harness(kind) as harness:
        harness.start("a", kind=kind, task=4)
        for number in range(3):
            harness.send("a", number)
        harness.stop("a")
        steps = [each for each in harness.timeline("a") if each.kind == "step"]
        assert [(each.version, each.is_open) for each in steps] == [(n, False) for n in (2, 3, 4)]

"""Turns that are under way when a deploy renames a child's kind, or upgrades their state."""

from dataclasses import make_dataclass

import pytest

import headwater
from headwater import CodeMismatch, Done, Failed, HostedAgent, Wait
from headwater.testing import Harness, crash_at_every_point
from tests.support.releases import IN_CENTS


def worker(name, *former):
    return headwater.function(lambda ctx: ctx.agent_id, kind=name, former_kinds=former)


def team(function, child, *, by_name=False, keys=(None,) * 3):
    @function
    async def boss(ctx, task):
        children = []
        for key in keys:
            await ctx.receive()
            children.append(await ctx.spawn(child.kind if by_name else child, "same", key=key))
            await ctx.run(str, children)
        return await ctx.gather(children)

    return boss, child


@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("keys", [(None,) * 4, "abcd"])
def test_a_parent_keeps_its_children_through_renames_and_rollbacks(function, by_name, keys):
    old, new = worker("old", "new"), worker("new", "old")
    with Harness(*team(function, old)) as h:
        h.start("b", kind="boss")
        for child in (worker("old"), new, old, new):
            h.deploy(*team(function, child, by_name=by_name, keys=keys))
            h.send("b", None)
        assert ["b", *h.result("b")] == h.agents()
        assert len(h.agents()) == 5


def test_a_turn_that_is_restored_after_a_rename_spawns_no_second_child(function):
    with Harness(*team(function, worker("old"))) as h:
        h.start("b", kind="boss")
        version = h.hw.get("b").version
        h.send("b", None)
        h.deploy(*team(function, worker("new", "old")))
        h.call("b", lambda agent: agent.restore(version))
        h.send("b", None)
        assert len(h.agents()) == 2


def test_a_class_spawns_and_retries_a_child_of_a_renamed_kind():
    def release(name, *former):
        @headwater.function(kind=name, former_kinds=former)
        def child(ctx):
            return name if former else Failed("not yet")

        class Boss(HostedAgent):
            def step(self, agent):
                with agent.change() as state:
                    reports = [each.payload for each in state.inbox.take("children")]
                    state.spawn("c", kind=child, retry=bool(former))
                    if reports and reports[0]["value"]:
                        state.then(Done(reports[0]["value"]))
                return Wait("children")

        return Boss, child

    with Harness(*release("old")) as h:
        h.start("b", kind="Boss")
        h.deploy(*release("new", "old"))
        h.wake("b")
        assert (h.result("b"), h.agents()) == ("new", ["b", "c"])


def till(function, paid, factor=None):
    migrations = headwater.Migrations()

    @migrations.upgrade(from_version=1)
    def convert(state):
        state.task *= factor
        state.data["sum"] = state.data.get("sum", 1) * factor

    @function(migrations=migrations if factor else None)
    async def order(ctx, task):
        await ctx.receive("user")
        ctx.publish(sum=ctx.data.get("sum", 0) + task)
        async with ctx.saga() as saga:
            await ctx.run(paid.append, task)
            saga.undo(paid.remove, task)
            await ctx.ask("approval", "ship?")
        return task, ctx.data["sum"]

    return order


def begin(h, old, new):
    h.deploy(old)
    h.start("o", kind=old, task=49)
    h.send("o", None, topic="user")
    h.deploy(new)


@pytest.mark.parametrize(("factor", "total"), [(None, 49), (1, 50)], ids=["rollback", "corrected"])
@pytest.mark.parametrize("crashes", [False, pytest.param(True, marks=pytest.mark.long)])
def test_an_upgrade_under_which_the_turn_diverges_is_reverted(function, factor, total, crashes):
    def scenario(h):
        begin(h, till(function, paid := []), till(function, paid, 100))
        if crashes and h.hw.status("o") == "stopped":  # it crashed in the payment
            return
        h.send("o", True, topic="approval")
        h.advance("1m")
        assert h.hw.status("o") == "paused"
        h.deploy(till(function, paid, factor))
        h.advance(0)
        assert (list(h.result("o")), paid) == ([49, total], [49])

    with Harness(kind := till(function, []), retry=True) as harness:
        scenario(harness)
    assert not crashes or crash_at_every_point(scenario, kind, retry=True) > 20


def test_an_upgrade_is_reverted_in_a_turn_that_was_restored_to_its_start():
    async def order(ctx, task):
        await ctx.run(str, task)
        await ctx.receive()

    with Harness(old := headwater.function(order), retry=True) as h:
        h.start("o", kind=old, task=49)
        h.hw.stop("o")
        h.call("o", lambda agent: agent.restore(1))
        h.deploy(new := headwater.function(order, migrations=IN_CENTS))
        h.start("o", kind=new)
        h.advance("1m")
        assert (h.hw.status("o"), h.state("o").task) == ("paused", 49)


@pytest.mark.parametrize("end", ["cancel", "stop_turn"])
def test_a_clean_up_that_diverges_after_an_upgrade_continues_after_a_rollback(function, end):
    with Harness(old := till(function, paid := []), retry=True) as h:
        begin(h, old, till(function, paid, 100))
        getattr(h.hw, end)("o")
        h.advance("1m")
        assert paid == [49]
        h.deploy(old)
        h.advance("1m")
        assert paid == []


def test_reverting_an_upgrade_discards_no_later_change(function):
    def edit(agent):
        with agent.change() as state:
            state.data["tip"] = 500

    with Harness(old := till(function, [])) as h:
        begin(h, old, till(function, [], 100))
        with pytest.raises(CodeMismatch):
            h.call("o", edit)
            h.wake("o")
        assert (h.state("o").task, h.state("o").data["tip"]) == (4900, 500)


def test_a_reverted_upgrade_leaves_objects_with_their_former_fields():
    def release(*fields, **options):
        cart = make_dataclass("Cart", ["price", *fields])

        @headwater.function(types=[cart], **options)
        def order(ctx, task):
            ctx.run(bool, repr(task))
            ctx.receive()

        return order, cart

    migrations = headwater.Migrations()
    migrations.upgrade(from_version=1)(lambda state: None)
    old, cart = release()
    with Harness(old) as h:
        h.start("o", kind=old, task=cart(49))
        before = h.hw.recover("o").agent.document["task"]
        h.deploy(release(("tax", int, 7), migrations=migrations)[0])
        with pytest.raises(CodeMismatch):
            h.wake("o")
        assert h.hw.recover("o").agent.document["task"] == before

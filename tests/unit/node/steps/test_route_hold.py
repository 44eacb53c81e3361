"""First steps follow their routes, and do not wait for a claim that may take long."""

from types import SimpleNamespace

from headwater.node.steps.route_hold import RouteHold


def hold_of(timeout_s):
    done, tasks = [], []
    outbox = SimpleNamespace(flush=lambda: done.append("written"))
    pool = SimpleNamespace(submit=tasks.append)
    return (
        RouteHold({name: name for name in "abc"}, timeout_s, outbox, pool, done.extend),
        done,
        tasks,
    )


def test_agents_begin_while_the_claim_of_another_waits_for_its_owner():
    hold, done, tasks = hold_of(15)
    hold.claimed("a")
    hold.claimed("c")
    assert not done
    for task in tasks:
        task()
    assert done == ["written", "a", "c"]
    hold.close()
    assert done == ["written", "a", "c", "written", "b"]


def test_each_agent_begins_once_although_the_tasks_are_late():
    hold, done, tasks = hold_of(15)
    hold.claimed("b")
    hold.close()
    assert done == ["written", "b", "a", "c"]
    tasks[0]()
    assert done == ["written", "b", "a", "c"]


def test_the_agents_of_a_short_claim_share_one_write():
    hold, done, tasks = hold_of(0.5)
    for name in "abc":
        hold.claimed(name)
    hold.close()
    assert (done, tasks) == (["written", "a", "b", "c"], [])

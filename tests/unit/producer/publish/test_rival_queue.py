"""The queue of writers whose records have collided."""

from types import SimpleNamespace

import pytest

from headwater import Config, Conflict
from headwater.producer.publish import group_commit, rival_queue
from headwater.producer.publish.group_commit import Contest, TryAgain, repeat
from headwater.producer.publish.rival_queue import RivalQueue

ME = b"me"


@pytest.fixture
def clock(monkeypatch):
    made = SimpleNamespace(now=0.0, monotonic=lambda: made.now)
    monkeypatch.setattr(rival_queue, "time", made)
    monkeypatch.setattr(group_commit, "time", made)
    return made


def after_losses(*names):
    queue = RivalQueue(ME, Config(bootstrap_servers="unused"))
    for name in names:
        queue.note(name, is_admitted=False)
    return queue


def waited_s(queue, clock):
    began_s = clock.now
    while wait_s := queue.wait_s():
        clock.now += wait_s
    return clock.now - began_s


@pytest.mark.parametrize("losers", [[b"a", ME], [b"a"]])
def test_a_writer_waits_for_earlier_losers_only(clock, losers):
    queue = after_losses(*losers)
    assert queue.wait_s()
    queue.note(b"later", is_admitted=False)
    queue.note(b"a", is_admitted=True)
    assert not queue.wait_s()


def test_many_rivals_that_have_left_cost_few_turns(clock):
    turn_s = waited_s(after_losses(b"a"), clock)
    assert waited_s(after_losses(*(b"%d" % n for n in range(1000))), clock) < 16 * turn_s


def test_a_slow_rival_keeps_its_place_and_gets_more_time(clock):
    turn_s = waited_s(queue := after_losses(b"slow", ME), clock)
    queue.note(b"slow", is_admitted=False)
    assert waited_s(queue, clock) > 1.5 * turn_s


@pytest.mark.parametrize(("is_race", "attempts"), [(False, 3), (True, 64 + 3)])
def test_lost_races_extend_the_timeout_but_not_without_end(clock, is_race, attempts):
    queue = after_losses()

    def attempt():
        clock.now += 1
        if is_race:
            queue.note(ME, is_admitted=False)
        raise TryAgain(Conflict("lost"))

    with pytest.raises(Conflict):
        repeat(attempt, 3, Contest(queue, list))
    assert clock.now == attempts

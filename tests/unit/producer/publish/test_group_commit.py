"""Waiting writes are made together, and each caller gets its own outcome."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from headwater.errors import ChangeRejected, Conflict
from headwater.producer.publish.group_commit import GroupCommit, TryAgain, repeat
from tests.unit.producer.sessions.test_interrupted import SoftTimeLimit, interrupted


class Doubler(GroupCommit):
    """Each attempt first calls the next of ``faults``. Negative numbers are refused."""

    def __init__(self, *faults, timeout_s=60):
        super().__init__(timeout_s)
        self.faults, self.batches = list(faults), []

    def _commit(self, batch):
        self.batches.append([each.write for each in batch])
        if self.faults:
            self.faults.pop(0)()
        for each in batch:
            each.end(2 * each.write, ChangeRejected("negative") if each.write < 0 else None)


def lose():
    raise TryAgain(Conflict("lost"))


@pytest.fixture
def start():
    with ThreadPoolExecutor(4) as threads:
        yield threads.submit


def test_writes_that_come_during_an_attempt_join_the_next(start):
    later = []

    def overtake():
        later.extend(group._write_soon(number, start) for number in (2, -3))
        lose()

    group = Doubler(overtake)
    assert group._write_all([1]) == [2]
    assert group.batches == [[1], [1, 2, -3]]
    assert later[0].result() == 4
    assert isinstance(later[1].exception(), ChangeRejected)


def test_an_interrupted_leader_withdraws_only_its_own_write(start):
    later = []

    def interrupt():
        later.append(group._write_soon(2, start))
        raise SoftTimeLimit

    group = Doubler(interrupt)
    with pytest.raises(SoftTimeLimit):
        group._write_all([1])
    assert later[0].result(30) == 4
    assert group.batches == [[1], [2]]


def test_a_leader_interrupted_at_any_statement_blocks_no_other(start):
    number, where = 0, "begin"
    while where:
        number, group = number + 1, Doubler()
        where = interrupted(lambda group=group: group._write_all([1]), number)
        assert group._write_soon(2, start).result(30) == 4, where
    assert number > 20


def test_a_first_attempt_needs_no_thread_and_no_pause(monkeypatch):
    monkeypatch.setattr(time, "sleep", None)
    leaders = []
    group = Doubler(*[lambda: leaders.append(threading.current_thread())] * 2)
    assert [group._write_all([number]) for number in (1, 2)] == [[2], [4]]
    assert leaders == [threading.current_thread()] * 2
    assert repeat(lambda: 1, 0) == 1


def test_a_write_that_is_out_of_time_has_one_attempt_and_its_error(start):
    group = Doubler(lose, lose, timeout_s=0)
    for on in (None, start):
        with pytest.raises(Conflict, match="lost"):
            group._write_all([1], on)
    assert group.batches == [[1], [1]]
    with pytest.raises(Conflict, match="lost"):
        repeat(lose, 0)


def test_the_worker_survives_any_error(start):
    group = Doubler(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        group._write_all([1], start)
    assert group._write_all([2], start) == [4]

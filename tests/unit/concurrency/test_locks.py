"""A real signal's exception, at any moment, leaves no lock held."""

import signal
import threading

import pytest

from headwater.concurrency.locks import SafeCondition, SafeEvent, SafeLock


class SoftTimeLimit(Exception):
    """What a signal's handler raises."""


@pytest.fixture
def interrupt():
    """Repeats a call until a signal interrupts it."""

    def handle(*_):
        raise SoftTimeLimit

    def repeat(call, after_s=0.00005):
        try:
            # Again after a while, because a destructor that the first one hits swallows it.
            signal.setitimer(signal.ITIMER_REAL, after_s, 1.0)
            while True:
                call()
        except SoftTimeLimit:
            signal.setitimer(signal.ITIMER_REAL, 0)

    before = signal.signal(signal.SIGALRM, handle)
    yield repeat
    signal.signal(signal.SIGALRM, before)


def enter(lock):
    with lock:
        pass


def ends_on_another_thread(call):
    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join(10)
    return not thread.is_alive()


@pytest.mark.parametrize("make", [SafeLock, SafeCondition])
def test_an_interrupted_block_releases_its_lock(interrupt, make):
    lock = make()
    for _ in range(500):
        interrupt(lambda: enter(lock))
        assert not lock.locked()


def test_an_interrupted_inner_block_leaves_the_outer_one_its_lock(interrupt):
    lock = SafeLock()
    for _ in range(500):
        with lock:
            interrupt(lambda: enter(lock))
            assert lock.locked()
        assert not lock.locked()


def test_an_interrupted_wait_leaves_the_lock_to_its_holder(interrupt):
    lock = SafeLock()
    assert ends_on_another_thread(lock.acquire)
    interrupt(lambda: enter(lock), after_s=0.02)
    assert lock.locked()


def test_other_threads_use_an_event_whose_setting_was_interrupted(interrupt):
    event = SafeEvent()
    for _ in range(500):
        interrupt(event.set)
    assert ends_on_another_thread(event.clear)
    assert not event.wait(0)


def test_a_condition_wakes_its_waiter():
    changed, items = SafeCondition(), []

    def add():
        with changed:
            items.append(1)
            changed.notify_all()

    with changed:
        threading.Thread(target=add).start()
        assert changed.wait_for(lambda: items, 10) == [1]

"""Waking tasks of a loop from other threads."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator

import pytest

from headwater.concurrency import threads
from headwater.concurrency.threads import (
    check_cancelled,
    in_session_thread,
    in_thread,
    stepped,
    waker,
)


def test_every_event_is_set_whoever_wakes_it() -> None:
    """Threads that wake at the same time lose none of it."""

    async def wait_for_all() -> None:
        mine = waker()
        assert waker() is mine
        events = [asyncio.Event() for _ in range(4000)]
        parts = [events[number::4] for number in range(4)]

        def wake(part: list[asyncio.Event]) -> None:
            for event in part:
                mine.wake(event)

        threads = [threading.Thread(target=wake, args=(part,)) for part in parts]
        for thread in threads:
            thread.start()
        for event in events:
            await asyncio.wait_for(event.wait(), 5)
        for thread in threads:
            thread.join()

    asyncio.run(wait_for_all())


def test_many_are_woken_by_one_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop is not called for each of those that come before it gets its turn."""

    async def wake_many() -> int:
        loop = asyncio.get_running_loop()
        call, calls = loop.call_soon_threadsafe, 0

        def counted(*args: object) -> object:
            nonlocal calls
            calls += 1
            return call(*args)  # type: ignore[arg-type]

        monkeypatch.setattr(loop, "call_soon_threadsafe", counted)
        events = [asyncio.Event() for _ in range(100)]
        mine = waker()
        for event in events:
            mine.wake(event)
        for event in events:
            await event.wait()
        return calls

    assert asyncio.run(wake_many()) == 1


def test_a_loop_that_has_ended_is_nobodys_error() -> None:
    """An acknowledgement may come after the tasks that waited for it are gone; another loop in
    the same thread has a waker of its own.
    """

    async def own() -> object:
        return waker()

    first, second = asyncio.run(own()), asyncio.run(own())
    assert first is not second
    first.wake(asyncio.Event())  # type: ignore[attr-defined]


def test_a_cancelled_call_is_stopped_and_waited_for() -> None:
    """It ends at its next wait, and before its task goes on."""
    log: list[str] = []
    begun = threading.Event()

    def call() -> None:
        begun.set()
        try:
            while True:
                check_cancelled()
                time.sleep(0.001)
        finally:
            time.sleep(0.05)
            log.append("call ended")

    async def main() -> None:
        task = asyncio.create_task(in_thread(call))
        await asyncio.to_thread(begun.wait)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        log.append("task ended")

    asyncio.run(main())
    assert log == ["call ended", "task ended"]


def test_what_a_cancelled_call_returns_is_undone() -> None:
    """The caller never gets it, so nothing else could."""
    undone: list[str] = []
    begun = threading.Event()

    def call() -> str:
        begun.set()
        time.sleep(0.05)
        return "opened"

    async def main() -> None:
        task = asyncio.create_task(in_thread(call, undo=undone.append))
        await asyncio.to_thread(begun.wait)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(main())
    assert undone == ["opened"]


def test_a_call_that_has_no_thread_yet_never_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its task does not wait for other tasks' calls to end."""
    monkeypatch.setattr(threads, "_THREADS", 1)
    called: list[int] = []
    release = threading.Event()

    async def main() -> None:
        busy = asyncio.create_task(in_thread(release.wait))
        await asyncio.sleep(0)
        task = asyncio.create_task(in_thread(called.append, 1))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        release.set()
        await busy

    asyncio.run(main())
    assert called == []


def test_calls_that_wait_for_a_session_leave_threads_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An iterator that waits for its next item takes none of them either."""
    monkeypatch.setattr(threads, "_THREADS", 2)
    released = threading.Event()

    def items() -> Iterator[int]:
        yield 1
        released.wait()
        yield 2

    async def read() -> list[int]:
        return [item async for item in stepped(items)]

    async def main() -> None:
        waiting = [asyncio.create_task(in_thread(released.wait, 10)) for _ in range(5)]
        reading = [asyncio.create_task(read()) for _ in range(5)]
        await asyncio.sleep(0.05)
        await in_session_thread(released.set)
        assert await asyncio.gather(*waiting) == [True] * 5
        assert await asyncio.gather(*reading) == [[1, 2]] * 5

    asyncio.run(main())

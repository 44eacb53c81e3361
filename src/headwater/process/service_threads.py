"""Several services in one process, each on a thread that starts it again after an error."""

from __future__ import annotations

import gc
import threading
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

from headwater.concurrency.locks import SafeEvent
from headwater.concurrency.loops import LoopThreads
from headwater.errors import TerminalError

_LATER_S = 2.0


class ServiceEnded(TerminalError):
    """A service returned although it was not stopped."""


@contextmanager
def hosting(
    services: Mapping[str, Callable[..., object]], later: Collection[str] = ()
) -> Iterator[None]:
    """Call each function with ``stop``, an event that the end of the block sets; then wait for all
    of them. Each run has its own event, since services also set it to end their own threads.
    The ``later`` ones first leave the processors to the others for a moment.
    """
    loops = LoopThreads()
    stops: dict[str, threading.Event] = {}

    def run(name: str, ending: threading.Event) -> None:
        if name in stops:
            gc.collect()  # disconnects the clients that the failed run has left
        elif name in later:
            ending.wait(_LATER_S)
        stop = stops[name] = SafeEvent()
        if ending.is_set():  # after the line above: the end of the block may have missed it
            return
        try:
            services[name](stop=stop)
        finally:
            stop.set()
        if not ending.is_set():
            raise ServiceEnded("it ended without an error")

    try:
        for name in services:
            loops.start(name, partial(run, name))
        yield
    finally:
        loops.stopping.set()
        for stop in tuple(stops.values()):
            stop.set()
        loops.stop(None)

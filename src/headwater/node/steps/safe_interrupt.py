"""Lets the calls that are not idempotent finish before an automatic action interrupts their step.

A step that is interrupted in such a call leaves an unknown effect, which a person has to decide. So
an action first bars further calls, and then waits while the step is in one: at most until the
step's deadline. See docs/decisions/effects.md. A loop first gets time to end by itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial

from headwater.concurrency.clock import suspended_clock
from headwater.errors import SessionClosed
from headwater.node.host import AgentHost
from headwater.node.steps.agent_slot import AgentSlot
from headwater.producer.sessions.current import current_agent


def is_in_call(slot: AgentSlot) -> bool:
    """Whether interrupting the agent's step now could leave an unknown effect. Within
    :func:`barring_calls`, False is final.
    """
    run = slot.run
    return run is not None and slot.stepping and run.control.is_in_call(slot.active_s)


@contextmanager
def barring_calls(host: AgentHost, slot: AgentSlot, why: str) -> Iterator[None]:
    """Within the block no step begins, and the step in progress is abandoned just before it would
    be in a call again. A call may begin while another one runs, since that one may wait for it.
    """
    with host.hold(slot, 0.0):
        run = slot.run

        def interrupt() -> None:
            if slot.run is run and not is_in_call(slot):
                host.abandon(slot, SessionClosed(f"agent {slot.agent_id!r}: {why}"))

        with run.control.before_calls(interrupt) if run and slot.stepping else nullcontext():
            yield


def abandon_unless_in_call(host: AgentHost, slot: AgentSlot, why: str) -> bool:
    """End the agent's run, unless its step is in a call; whether it did."""
    with barring_calls(host, slot, why):
        if is_in_call(slot):
            return False
        host.abandon(slot, SessionClosed(f"agent {slot.agent_id!r}: {why}"))
        return True


def as_calls_end(
    host: AgentHost,
    slots: Iterable[AgentSlot],
    why: str,
    wait_until: Callable[[Callable[[], bool]], object],
    is_spared: Callable[[AgentSlot], bool] = is_in_call,
) -> Iterator[list[AgentSlot]]:
    """The agents whose steps may be interrupted now, and then the others as their calls end. The
    calls of each stay barred until the caller asks for the next ones.
    """
    yield from _as_ready(slots, partial(barring_calls, host, why=why), wait_until, is_spared)


def as_loops_end(
    host: AgentHost,
    slots: list[AgentSlot],
    until_s: float,
    wait_until: Callable[[Callable[[], bool]], object],
) -> Iterator[list[AgentSlot]]:
    """Ask the loops among these agents to end. Yields the other agents now, and then the loops as
    they end. None is awaited for longer than its deadline, or beyond ``until_s``.
    """
    began_s = suspended_clock()

    def is_spared(slot: AgentSlot) -> bool:
        # A Harness executes the command on the thread of a loop that stops its own agent.
        is_caller = (run := slot.run) is not None and run.session is current_agent()
        ends_s = min(until_s, began_s + slot.kind.deadline_s)
        is_late = suspended_clock() >= ends_s or slot.is_overdue(host.clock())
        return slot.kind.is_loop and slot.stepping and not (is_caller or is_late)

    def hold(slot: AgentSlot) -> AbstractContextManager[object]:
        return host.hold(slot, 0.0) if slot.kind.is_loop else nullcontext()

    yield from _as_ready(slots, hold, wait_until, is_spared)


def _as_ready(
    slots: Iterable[AgentSlot],
    block: Callable[[AgentSlot], AbstractContextManager[object]],
    wait_until: Callable[[Callable[[], bool]], object],
    is_spared: Callable[[AgentSlot], bool],
) -> Iterator[list[AgentSlot]]:
    """Yields the agents in batches, each once ``is_spared`` is false for it. An agent is in its
    ``block`` from now until the caller asks for the batch after its own.
    """
    bars: dict[AgentSlot, ExitStack] = {}
    try:
        for slot in slots:
            bars.setdefault(slot, ExitStack()).enter_context(block(slot))
        while bars:
            if ready := [slot for slot in bars if not is_spared(slot)]:
                yield ready
                for slot in ready:
                    bars.pop(slot).close()
            else:
                wait_until(lambda: not all(map(is_spared, bars)))
    finally:
        for bar in bars.values():
            bar.close()

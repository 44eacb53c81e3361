"""The node of ``headwater up APP``: it logs what its agents do, gives them new code, and ends
quickly (docs/decisions/development.md).
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from headwater.concurrency.clock import PolledTimeout, wall_ms
from headwater.diagnostics.text import Content, age, clean_text, suggested
from headwater.errors import HeadwaterError, TerminalError
from headwater.fleet.routes.table import read_routes
from headwater.lifecycle.queries.finder import Selection
from headwater.log.lifecycle.waits import (
    INTERRUPT,
    open_question,
    short_site,
    shown_topics,
    wait_names,
    wait_site,
)
from headwater.log.snapshots.index_lists import LifeStage
from headwater.node.debugger import is_debugging
from headwater.node.hosted import by_every_name
from headwater.node.node import Node
from headwater.node.steps.agent_run import AgentRun
from headwater.node.steps.agent_slot import AgentSlot
from headwater.node.steps.safe_interrupt import abandon_unless_in_call, is_in_call
from headwater.producer.sessions.session import Session
from headwater.state.model import Document
from headwater.state.runtime.lifecycle import StoredWait, cancel_reason, outcome_of, wait_of
from headwater.state.values.previews import preview

log = logging.getLogger("headwater.up")

_POLL_S = 0.02
_STEP_S = 0.5
"""Any step gets so long to end."""
_LEAVE_S = 3.0
"""After Ctrl-C, an effect gets so long."""
_LONGEST_RESULT = 200
_DEBUGGER = "the debugger: type c to continue"


class DevelopmentNode:
    """Takes over a node that has not started yet."""

    def __init__(self, node: Node) -> None:
        self._node, self._host = node, node.host
        self._unserved: set[str] = set()
        node.host.on_claim, node.host.on_step = self._claimed, self._stepped
        node.host.refuses_clock = True

    def _claimed(self, slot: AgentSlot, session: Session) -> None:
        name, cause = slot.agent_id, slot.pause_cause
        if slot.paused and cause is not None and cause.attempts:
            slot.set_mode(paused=False, cause=None)
            log.info("agent %s was paused after its failures, and tries again", name)
        elif slot.paused:
            log.info("agent %s stays paused until %s", name, suggested("resume", name))
        elif slot.kind.name in self._host.kinds:
            verb = "started" if session.epoch <= 1 else "continues"
            log.info("agent %s %s (%s)", name, verb, slot.kind.name)

    def _stepped(self, slot: AgentSlot, run: AgentRun) -> None:
        name, document = slot.agent_id, run.control.document
        outcome = outcome_of(document)
        if run.is_built_in:
            return
        if not slot.done:
            if slot.waiting and (wait := wait_of(document)) is not None:
                line = f" ({short_site(site)})" if (site := wait_site(document)) else ""
                log.info("agent %s waits for %s%s", name, _awaited(wait, document), line)
        elif cancel_reason(document) is not None:
            log.info("agent %s was cancelled", name)
        elif outcome is not None and outcome.error is not None:
            log.info("agent %s failed: %s", name, Content(outcome.error))
        elif outcome is not None and outcome.value is not None:
            log.info("agent %s is done: %s", name, Content(self._shown(outcome.value)))
        else:
            log.info("agent %s is done", name)

    def _shown(self, stored: object) -> str:
        value = self._host.life.recovery.types.load(stored)
        try:
            return clean_text(repr(value), _LONGEST_RESULT)
        except Exception:  # noqa: BLE001 - the application's __repr__ must not fail its agent
            return type(value).__name__

    def wake_agents(self) -> None:
        """Give each unfinished agent a step, and each of its set-aside messages an attempt."""
        client, life = self._node.client, self._host.life
        stages = LifeStage.ROUTED, LifeStage.ASLEEP
        unfinished = Selection(kinds=set(by_every_name(self._host.kinds)), stages=stages)
        try:
            found = list(life.statuses.finder.sorted(unfinished))
            if woken := set(life.lives.wake_all(found, missing_ok=True)):
                for name in woken.intersection(read_routes(client.config).set_aside):
                    with suppress(TerminalError):  # it was deleted or cancelled meanwhile
                        client.redeliver(name)
        except HeadwaterError as error:
            log.warning("waiting agents get the new code only with their next step: %s", error)

    def warn_of_missing_kinds(self) -> None:
        """Log, once for each kind, that its agents wait for a node."""
        fleet = self._node.fleet
        if not fleet.heartbeats_read.is_set():
            return
        served = fleet.kinds.union(*(each.kinds for each in fleet.peer_statuses() if each.alive))
        missing = fleet.pending_kinds() - served
        for kind in sorted(missing - self._unserved):
            log.warning(
                "no node runs kind %r, so its agents wait; this node runs %s. If you renamed the "
                "class, set former_kinds = [%r]. If the kind is a typo, delete its agents",
                kind, ", ".join(self._host.kinds), kind,
            )  # fmt: skip
        self._unserved = missing

    def end_steps(self, stop: threading.Event, waits_for: Callable[[str], None]) -> None:
        """Before a drain: begin no more steps, and interrupt those in progress. Until ``stop`` is
        set, it waits for the debugger, and for effects whose outcome would be unknown.
        """
        host = self._host
        while is_debugging() and not stop.is_set():
            waits_for(_DEBUGGER)
            time.sleep(_POLL_S)
        host.begin_drain(restarts=True)
        spared_s: dict[AgentSlot, float] = {}  # when each step last had to be left alone
        limit = PolledTimeout(_LEAVE_S)
        while not limit.has_expired():
            now_s, slots = time.monotonic(), list(host.slots.values())
            for slot in set(slots) - spared_s.keys():
                slot.hold(0.0)
                spared_s[slot] = now_s
            if not any(s.stepping or s.claiming or s.ending is not None for s in slots):
                return
            for slot in (each for each in slots if each.stepping):
                is_at_prompt = is_debugging() and not stop.is_set()
                if obstacle := _DEBUGGER if is_at_prompt else _open_effect(slot):
                    waits_for(obstacle)
                    spared_s[slot] = now_s
                    limit = limit if stop.is_set() else PolledTimeout(_LEAVE_S)
                elif now_s > spared_s[slot] + (host.loop_grace_s if slot.kind.is_loop else _STEP_S):
                    self._interrupt(slot)
            time.sleep(_POLL_S)
        for effect in filter(None, map(_open_effect, spared_s)):
            log.warning("interrupted %s; `headwater effects` shows how to decide it", effect)

    def _interrupt(self, slot: AgentSlot) -> None:
        if (run := slot.run) is None or outcome_of(run.control.document) is not None:
            return
        if abandon_unless_in_call(self._host, slot, "the node is shutting down"):
            log.info("agent %s: its step is interrupted, and will run again", slot.agent_id)


def _open_effect(slot: AgentSlot) -> str:
    """Names an effect that the step has begun, and that must not be repeated; else empty."""
    return f"an effect of agent {slot.agent_id}" if is_in_call(slot) else ""


def _awaited(wait: StoredWait, document: Document) -> str:
    if question := open_question(document):
        asked = preview(question["value"], _LONGEST_RESULT, None)
        return Content(f"an answer on {question['topic']!r} to {asked}")
    if INTERRUPT in wait_names(wait.topics) and (questions := document["data"].get("interrupts")):
        return Content(f"an answer to {clean_text(repr(questions), _LONGEST_RESULT)}")
    span = "" if wait.due_at is None else age(wait.due_at - wall_ms() + 999)
    topics = shown_topics(wait.topics or ())
    if wait.topics is not None and not topics:
        return span
    message = "a message" + (f" on {' or '.join(map(repr, topics))}" if topics else "")
    return Content(f"{message}, at most {span}" if span else message)

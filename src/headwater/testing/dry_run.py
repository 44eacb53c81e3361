"""Dry runs: new code reruns the stored turns of a cluster's functions, each in its own Harness."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass
from enum import StrEnum
from itertools import chain
from traceback import walk_stack, walk_tb
from types import FrameType

from msgspec.structs import replace

from headwater.client import Client
from headwater.concurrency.threads import ElasticThreads, newest_frame
from headwater.config import Config
from headwater.diagnostics.text import error_text
from headwater.errors import AgentNotFound, CodeMismatch, EffectUnknown
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.lifecycle.queries.finder import AgentFinder, Selection, in_batches
from headwater.log.fold import FoldedAgent
from headwater.log.lifecycle.entry import NO_LIFE, LifeEntry
from headwater.log.snapshots.index_lists import LifeStage
from headwater.node.hosted import AgentKind, DryRunEnded, HostedAgent, by_every_name
from headwater.node.steps.agent_run import AgentRun
from headwater.producer.effects.call_errors import causes_of
from headwater.producer.ownership.claim import same_session
from headwater.producer.sessions.async_session import AsyncSession
from headwater.producer.sessions.lifetime import own
from headwater.producer.steps.cycle import DONE
from headwater.recovery import Failed, Recovered, Recovery
from headwater.recovery.bulk import agent_lives, recover_many
from headwater.state.runtime.lifecycle import outcome_of
from headwater.testing.harness import Harness

_UNFINISHED = Selection(stages=(LifeStage.ROUTED, LifeStage.ASLEEP), built_in=False)


class DryRunOutcome(StrEnum):
    """What a deploy would mean for an agent."""

    PASSED = "passed"
    SKIPPED = "skipped"
    """It has finished, or its kind is not among the new code's functions. That is a problem if it
    was asked for by its id, or if the new code lacks its kind.
    """
    DIVERGED = "diverged"
    FAILED = "failed"
    """The new code raises an exception."""
    HUNG = "hung"
    UNKNOWN = "unknown"
    """Its state cannot be read."""


@dataclass(frozen=True, slots=True)
class DryRunVerdict:
    """The outcome for one agent. ``problem`` is empty unless the deploy needs attention."""

    agent_id: str
    kind: str
    outcome: DryRunOutcome
    problem: str = ""


class DryRun:
    """Tries ``kinds`` on the agents that ``recovery`` reads. It has no means to write there."""

    def __init__(
        self, recovery: Recovery, finder: AgentFinder, kinds: Mapping[str, AgentKind]
    ) -> None:
        self._recovery, self._finder = recovery, finder
        self._classes = [each.cls for each in kinds.values()]
        named = by_every_name(kinds).items()
        self._known_kinds = {SHADOW_KIND, *(name for name, _ in named)}
        self._functions = {name: kind for name, kind in named if kind.is_replayed}
        self._threads = ElasticThreads(1, "headwater-dry-run")

    def verdicts(self, agent_ids: Iterable[str] | None = None) -> Iterator[DryRunVerdict]:
        """For these agents, or for all that have not finished. A hung rerun ends the series, since
        its thread cannot be stopped. Raises `AgentNotFound` for an id that was passed.
        """
        ids = agent_ids or chain(*self._finder.by_partition(_UNFINISHED))
        for batch in in_batches(ids):
            lives, wanted = self._lives_of(batch), set(batch)
            for agent_id, life in lives.items():
                if life.kind not in self._functions or life.is_finished:
                    wanted.remove(agent_id)
                    problem = self._skip_problem(life, is_named=bool(agent_ids))
                    yield DryRunVerdict(agent_id, life.kind, DryRunOutcome.SKIPPED, problem)
            for found in recover_many(self._recovery, wanted):
                if agent_ids and isinstance(found, Failed) and _is_gone(found):
                    raise found.error
                yield (verdict := self._judge(found, lives.get(found.agent_id, NO_LIFE).kind))
                if verdict.outcome is DryRunOutcome.HUNG:
                    return

    def _skip_problem(self, life: LifeEntry, *, is_named: bool) -> str:
        if life.is_finished:
            return "it has finished, so there is nothing to rerun" if is_named else ""
        if life.kind and life.kind not in self._known_kinds:
            return f"the new code lacks kind {life.kind!r}; pass each app that nodes run"
        return "it is not a function, so it cannot be rerun" if is_named else ""

    def _lives_of(self, agent_ids: list[str]) -> dict[str, LifeEntry]:
        """From the index, so that no state of a skipped agent is read."""
        return {
            entry.head.agent_id: life
            for part in self._recovery.by_partition(agent_ids)
            for entry, life in agent_lives(self._recovery, *part)
        }

    def _judge(self, found: Recovered | Failed, kind: str) -> DryRunVerdict:
        if _is_gone(found):
            return DryRunVerdict(found.agent_id, kind, DryRunOutcome.SKIPPED)
        if isinstance(found, Failed):
            problem = f"its state cannot be read: {found.error}"
            return DryRunVerdict(found.agent_id, kind, DryRunOutcome.UNKNOWN, problem)
        return DryRunVerdict(found.agent_id, kind, *self._try(found.agent, self._functions[kind]))

    def _try(self, agent: FoldedAgent, kind: AgentKind) -> tuple[DryRunOutcome, str]:
        thread = self._threads.submit(threading.current_thread).result()
        rerun = self._threads.submit(_rerun, agent, kind, self._classes, self._recovery.config)
        try:
            error = rerun.exception(kind.deadline_s)
        except TimeoutError:
            place = _place_in(kind, reversed([*walk_stack(newest_frame(thread))]))
            problem = f"the rerun took longer than {kind.deadline_s:g} s, so the check ends here"
            return DryRunOutcome.HUNG, place + problem
        # A person decides an unknown effect, with the old code as with the new.
        if error is None or isinstance(error, DryRunEnded | EffectUnknown):
            return DryRunOutcome.PASSED, ""
        place = _place_in(kind, chain(*(walk_tb(each.__traceback__) for each in causes_of(error))))
        if isinstance(error, CodeMismatch):
            return DryRunOutcome.DIVERGED, f"{place}{error}"
        return DryRunOutcome.FAILED, place + error_text(error)


def _is_gone(found: Recovered | Failed) -> bool:
    """Whether an agent has finished or was deleted, as it may have since it was listed."""
    if isinstance(found, Failed):
        return isinstance(found.error, AgentNotFound)
    return outcome_of(found.agent.document) is not None


def _rerun(
    agent: FoldedAgent, kind: AgentKind, classes: list[type[HostedAgent]], config: Config
) -> None:
    """Take the steps that a node would take after a wake, until one raises."""
    settings = {name: getattr(config, name) for name in ("effects_wait", "max_state_bytes")}
    with Harness(*classes, **settings) as harness:
        fleet, agent_id = harness._fleet, agent.head.agent_id
        # The head keeps its version and epoch, to which the state's records refer.
        fleet.cluster.agents[agent_id] = FoldedAgent(
            replace(agent.head, nonce=None), agent.document
        )
        context = fleet.node.life.context
        session = own(
            context, same_session(context.recovery.recover_or_empty(agent_id)), "wait", 0.0
        )
        function = kind.cls()
        vars(function).update(hw=_as_plain_client(fleet.node.client), is_dry_run=True)
        vars(function).update(refuses_clock=True)
        handle = AsyncSession(session) if kind.is_async else session
        run = AgentRun(session, lambda: function, handle, kind.cycle(session, ""))
        with fleet.turn():
            while (fleet.complete(run.step()) if kind.is_async else run.step()) is not DONE:
                pass


def _as_plain_client(client: Client) -> Client:
    """The record of a call such as ``ctx.run(ctx.hw.send, ...)`` has the class of its object."""
    plain = copy(client)
    plain.__class__ = Client
    return plain


def _place_in(kind: AgentKind, frames: Iterable[tuple[FrameType, int]]) -> str:
    """``file:line: `` of the last frame in the function's module or package; empty if none is."""
    package, place = kind.cls.__module__.partition(".")[0], ""
    for frame, line in frames:
        if frame.f_globals.get("__name__", "").partition(".")[0] == package:
            place = f"{frame.f_code.co_filename}:{line}: "
    return place

"""Ends the run of a stopped turn: tools and effects that have begun finish, and no others begin."""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from traceback import walk_stack
from typing import Any
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.runnables.config import merge_configs
from langgraph.errors import GraphBubbleUp

from headwater import AsyncSession, Message
from headwater.concurrency.threads import WakeUp, current_caller, newest_frame
from headwater.ext.langgraph._checkpoints import place_of
from headwater.ext.langgraph._questions import Questionnaire
from headwater.ext.langgraph._stopped_turns import unfinished_payer
from headwater.producer.effects.blocks import _enclosing
from headwater.producer.steps.waits import StopPoints, stop_points
from headwater.state.runtime.turn_stop import STOP_TOPIC, TURN_INPUT, named_input, stops_turn

TURN = "turn_start"
"""In a chat's ``data``: the id of a turn's run, and its first step."""

_POLL_S = 0.01
_GRACE_S = 1.0
"""For a graph node to return, once its call has."""


class TurnEnded(GraphBubbleUp):
    """Raised in a stopped run. Tools and retries let this kind pass."""


# LangChain warns of each error that a callback raises.
logging.getLogger("langchain_core.callbacks.manager").addFilter(
    lambda record: f"{TurnEnded.__name__}(" not in str(record.args)
)


def ends_turn(state: Any, stops: list[Message]) -> bool:
    """Whether a stop means the current turn. Earlier stops were taken with the turn's input."""
    run_id, step = state.data.get(TURN, (None, 0))
    first_step = step if run_id == state.data.get("run_id") else state.step  # an older release's
    own = state.data.get(TURN_INPUT)
    return any(
        id_ == own if (id_ := named_input(e.sender)) else stops_turn(e.id, e.payload, 0, first_step)
        for e in stops
    )


def _tool_liveness() -> Callable[[], bool]:
    """At a tool's start. It may outlast its node, and reports no end if a callback refuses it."""
    if isinstance(task := current_caller(), asyncio.Task):
        return lambda: not task.done()
    thread = threading.current_thread()
    own = next((f for f, _ in walk_stack(sys._getframe()) if f.f_code.co_name == "run"), None)
    return lambda: own in dict(walk_stack(newest_frame(thread)))


class StopGate(BaseCallbackHandler, StopPoints):
    """Follows one run's graph nodes, tools and effects, on any thread. After a stop, it also bars
    the threads that outlast the run.

    A call is noted before the gate looks for a stop, so it is either barred or waited for.
    """

    raise_error = run_inline = True

    def __init__(
        self, agent: AsyncSession, questions: Questionnaire, earlier: StopGate | None
    ) -> None:
        self._agent, self._questions = agent, questions
        self.is_closed = False
        self._called_at: str | None = None
        """The root graph's checkpoint when the last tool or effect began."""
        self._finishing: tuple[str, int] | None = None
        """Namespace and number of the superstep that is repeated in spite of the stop."""
        self.results: dict[str, list[Any]] = {}
        """What tools have returned, by the root graph's checkpoint."""
        self._tools: dict[object, Callable[[], bool]] = {}
        """For each tool that has reported no end: whether it is running."""
        self._blocks: dict[str, Any] = {}
        self._within: dict[UUID | None, frozenset[object]] = {}
        """For each running chain and tool: the tools that it is part of."""
        self._nodes: dict[UUID, frozenset[object]] = {}
        """For each running graph node: the calls that only wait for it, as for a subagent."""
        if earlier is not None:  # at one tool's question, a ToolNode leaves the others running
            self.results, self._tools, self._blocks = (
                earlier.results,
                earlier._tools,
                earlier._blocks,
            )

    def has_stop(self) -> bool:
        """Whether the turn is stopped. Makes no request."""
        session = self._agent._session
        is_live = not (self.is_closed or self._questions.has_ended or session.ended)
        has_any = is_live and session._unread_ids([STOP_TOPIC])
        if has_any and ends_turn(session.state, session.state.inbox.peek(STOP_TOPIC)):
            self.is_closed = True
        return self.is_closed

    async def begin(self, saver: Any, config: Any, *, is_repeated: bool) -> Any:
        """The run's config. A stopped run only begins for the update of a node that has paid."""
        if self.has_stop():
            await self._calls_ended()
            if not (is_repeated and (saved := await unfinished_payer(self._agent, saver))):
                raise TurnEnded
            self._finishing = place_of(saved.config)[1], saved.metadata["step"] + 1
        return merge_configs(config, {"callbacks": [self]})

    def _is_finishing(self, node: dict[str, Any]) -> bool:
        if self._finishing is None or node["langgraph_path"][-1] is True:  # a @task
            return False
        ns = node["langgraph_checkpoint_ns"]
        place = ns.rpartition("|")[0], node["langgraph_step"]
        return place == self._finishing or self._finishing[0].startswith(ns)

    @asynccontextmanager
    async def racing(self) -> AsyncIterator[None]:
        """Surrounds the run. After a stop, it raises `TurnEnded` once no call is running."""
        arrival, subagents = WakeUp(), set[object]()

        async def watch() -> None:
            while not self.has_stop():
                await arrival.wait_async()
            await self._calls_ended()
            if self._finishing or self._called_at == self._questions.root:
                await asyncio.sleep(_GRACE_S)
                await self._calls_ended()
            subagents.update(self._delegating())
            cancel.reschedule(0)

        unlisten = self._agent._session._inbox.listen(arrival.set)
        token = stop_points.set(self)
        try:
            async with asyncio.timeout(None) as cancel:
                watcher = asyncio.create_task(watch())
                try:
                    yield
                finally:
                    watcher.cancel()
        except Exception:
            if not self.has_stop():
                raise
        finally:
            stop_points.reset(token)
            unlisten()
        if self.has_stop():
            await self._calls_ended()  # a ToolNode abandons the siblings of a tool that raises
            for effect in self._agent.effect.pending():
                if effect.key in subagents:  # as the middleware does at an interrupt()
                    await self._agent.effect.withdraw(effect.key)
            raise TurnEnded

    async def _calls_ended(self) -> None:
        while self._calls() - self._delegating():  # noqa: ASYNC110 - a block reports no end
            await asyncio.sleep(_POLL_S)

    def _delegating(self) -> set[object]:
        return set().union(*self._nodes.copy().values())

    def _calls(self) -> set[object]:
        tools = {id_ for id_, is_running in self._tools.copy().items() if is_running()}
        return tools | {k for k, b in self._blocks.copy().items() if b._mutex.is_held_by(b._held)}

    def _enclosing(self, *, of_middleware: bool) -> set[str]:
        found = ((key, self._blocks.get(key)) for _, key in _enclosing.get())
        return {k for k, block in found if block and hasattr(block, "suspends") == of_middleware}

    def _check(self, parent: UUID | None = None) -> None:
        """What a running tool or effect calls is part of it."""
        if self.has_stop():
            tools = self._within.get(parent, frozenset()) - self._delegating()
            if not (tools or self._enclosing(of_middleware=False)):
                raise TurnEnded("the turn was stopped")

    def before_intent(self, block: Any) -> None:
        """An idempotent effect without a key of the program's counts as a model call."""
        if block._session is self._agent._session and (block._explicit or not block._idempotent):
            self._blocks[block._key] = block
            self._check()
            self._called_at = self._questions.root

    def on_chain_start(self, *_: Any, run_id: UUID, **run: Any) -> None:
        """Bar a new graph node or ``@task``."""
        within = self._within.get(run.get("parent_run_id"), frozenset())
        if any(tag.startswith("graph:step:") for tag in run.get("tags") or ()):
            if not self._is_finishing(run.get("metadata") or {}):
                self._check()
            self._nodes[run_id] = within | self._enclosing(of_middleware=True)
        self._within[run_id] = within

    def on_tool_start(self, *_: Any, run_id: UUID, **run: Any) -> None:
        """Bar a new tool call."""
        self._tools[run_id], parent = _tool_liveness(), run.get("parent_run_id")
        try:
            self._check(parent)
        except BaseException:
            self._tools.pop(run_id, None)
            raise
        self._within[run_id] = self._within.get(parent, frozenset()) | {run_id}
        self._called_at = self._questions.root

    def on_tool_end(self, output: Any, *, run_id: UUID, **_: Any) -> None:
        """Keep a result, which its graph node may never return."""
        self.results.setdefault(self._questions.root, []).append(output)
        self._on_end(output, run_id=run_id)

    def _on_end(self, *_: Any, run_id: UUID, **__: Any) -> None:
        self._tools.pop(run_id, None)
        self._within.pop(run_id, None)
        self._nodes.pop(run_id, None)

    def _on_model(self, *_: Any, **run: Any) -> None:
        self._check(run.get("parent_run_id"))

    def _on_output(self, *_: Any, **run: Any) -> None:
        if self.is_closed:  # a model on a thread cannot be cancelled
            self._check(run.get("parent_run_id"))

    on_retriever_start = on_chain_start
    on_chain_end = on_chain_error = on_tool_error = _on_end
    on_llm_start = on_chat_model_start = _on_model
    on_llm_new_token = on_llm_end = _on_output

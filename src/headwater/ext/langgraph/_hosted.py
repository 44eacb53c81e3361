"""A compiled graph as a hosted agent: one step runs it until it ends or is interrupted."""

from __future__ import annotations

import traceback
import uuid
from datetime import timedelta
from typing import Any, ClassVar

from langchain_core.exceptions import ErrorCode
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import merge_configs
from langgraph.channels import BaseChannel, LastValue
from langgraph.errors import (
    EmptyInputError,
    GraphRecursionError,
    InvalidUpdateError,
    is_invalid_resume,
)
from langgraph.graph.state import CompiledStateGraph
from langgraph.pregel import Pregel
from langgraph.types import Command
from pydantic import BaseModel, ValidationError
from pydantic_core import to_jsonable_python

from headwater import (
    AsyncSession,
    ConfigError,
    Done,
    Failed,
    HostedAgent,
    Wait,
    current_agent,
    plain,
)
from headwater.ext.langgraph._saver import FENCE, HeadwaterSaver

_INPUT = "input"
_default_saver = HeadwaterSaver()


class _InputRefused(Exception):
    """The graph's state cannot take the run's input, however often the step is repeated."""


class HostedGraph(HostedAgent):
    """Runs ``graph`` on the thread with the agent's id; the agent's task is the graph's input.

    At an ``interrupt()`` the status is ``interrupted``, and ``data["interrupts"]`` lists ``id`` and
    ``value`` of each question. A message whose topic is such an id answers that one; a message
    without a topic answers the first. With ``follow_up``, the agent does not finish: it puts each
    result into ``data["output"]``, and runs the graph on each message of the topic ``input``.
    """

    graph: ClassVar[Pregel[Any, Any, Any, Any]]
    follow_up: ClassVar[bool] = False
    deadline = timedelta(hours=1)
    max_attempts = 10

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if "graph" in vars(cls):
            _check(cls.__name__, cls.graph)

    def config(self, agent: AsyncSession) -> RunnableConfig:
        """More of a run's config, such as ``recursion_limit`` or ``configurable``."""
        return {}

    def context(self, agent: AsyncSession) -> Any:
        """A run's ``context``."""
        return None

    def result(self, output: Any) -> Any:
        """What to keep of the graph's output; by default all, as JSON's types."""
        return _as_data(output)

    async def step(self, agent: AsyncSession) -> Any:
        """Run the graph. What it is given is first stored, so a step can be repeated."""
        is_repeated = agent.state.status == "running"
        if not is_repeated:
            async with agent.change() as state:
                self._take_work(state)
            if agent.state.status != "running":
                return _wait(agent.state)
        try:
            output = await self._run(agent, is_repeated)
        except (EmptyInputError, GraphRecursionError, _InputRefused) as error:
            async with agent.change() as state:
                if self.follow_up and isinstance(error, _InputRefused):
                    del state.data["input"]
                    state.status, state.data["refused"] = "idle", str(error)
                    state.then(_wait(state))
                else:
                    state.status = "failed"
                    state.then(Failed(str(error)))
        else:
            async with agent.change() as state:
                self._conclude(state, output)
        return None

    def _take_work(self, state: Any) -> None:
        if state.status == "interrupted":
            ids = [each["id"] for each in state.data["interrupts"]]
            for message in state.inbox.take("", *ids, limit=1):
                state.data.update(answer=[message.topic or ids[0], message.payload], interrupts=[])
                state.data.pop("refused", None)
                state.status = "running"
            return
        if self.follow_up and (state.status == "idle" or state.task is None):
            inputs = [message.payload for message in state.inbox.take(_INPUT, limit=1)]
        else:
            inputs = [state.task]
        state.status = "running" if inputs else "idle"
        for given in inputs:
            state.data.update(input=given, run_id=str(uuid.uuid4()))
            state.data.pop("refused", None)

    async def _run(self, agent: AsyncSession, is_repeated: bool) -> Any:
        given = _check(type(self).__name__, getattr(self, "graph", None))
        saver, data = given._with_default(self.hw), plain(agent.state.data)
        graph, run = self.graph.copy({"checkpointer": saver}), {"run_id": data["run_id"]}
        token = await saver._call(saver._store.thread(agent.agent_id).fence, current_agent())
        thread = {"thread_id": agent.agent_id, FENCE: token}
        config = merge_configs(self.config(agent), {"configurable": thread, "metadata": run})

        async def invoke(value: Any) -> Any:
            # With "sync", a repeated task has the same id, and so have its effects.
            context = self.context(agent)
            return await graph.ainvoke(
                value, config, context=context, durability="sync", version="v2"
            )

        if "input" in data:
            began = is_repeated and [c async for c in saver.alist(config, filter=run, limit=1)]
            if not began and isinstance(graph, CompiledStateGraph):
                await _validate(graph, saver, config, data["input"])
            try:
                return await invoke(None if began else data["input"])
            except Exception as error:
                # A node's bad update is retried. An entrypoint runs on its input's checkpoint.
                if _is_bad_update(error) and isinstance(graph, CompiledStateGraph):
                    last = await saver.aget_tuple(config)
                    if last and last.metadata.get("source") == "input":
                        raise _InputRefused(f"the graph cannot take its input: {error}") from error
                raise
        id_, answer = data["answer"]
        if is_repeated:
            # If the graph has the answer already, it would take it for that to its next question.
            output = await invoke(None)
            if all(each.id != id_ for each in output.interrupts):
                return output
        try:
            return await invoke(Command(resume={id_: answer}))
        except Exception as error:
            if not is_invalid_resume(error):
                raise
            async with agent.change() as state:
                state.data["refused"] = str(error)
        return await invoke(None)

    def _conclude(self, state: Any, output: Any) -> None:
        state.data.pop("input", None)
        state.data.pop("answer", None)
        state.step += 1
        state.data["interrupts"] = [
            {"id": each.id, "value": _as_data(each.value)} for each in output.interrupts
        ]
        if output.interrupts:
            state.status = "interrupted"
        elif self.follow_up:
            state.status, state.data["output"] = "idle", self.result(output.value)
        else:
            state.status = "done"
        state.then(Done(self.result(output.value)) if state.status == "done" else _wait(state))


def _wait(state: Any) -> Wait:
    if state.status == "idle":
        return Wait(topics=[_INPUT])
    return Wait(topics=["", *(each["id"] for each in state.data["interrupts"])])


async def _validate(
    graph: CompiledStateGraph[Any, Any, Any, Any],
    saver: HeadwaterSaver,
    config: RunnableConfig,
    given: object,
) -> None:
    """LangGraph stores an input before Pydantic sees it, and every later run would then fail."""
    schema: object = graph.builder.input_schema
    if not (isinstance(given, dict) and isinstance(schema, type) and issubclass(schema, BaseModel)):
        return
    last = await saver.aget(config)
    values = last["channel_values"] if last else {}
    replaced = {name for name, each in graph.channels.items() if isinstance(each, LastValue)}
    values |= {name: value for name, value in given.items() if name in replaced}
    try:
        schema.model_validate({k: v for k, v in values.items() if k in schema.model_fields})
    except ValidationError as error:
        # What a reducer makes of its part of the input is not known here.
        if any(each["loc"] and each["loc"][0] in replaced for each in error.errors()):
            raise _InputRefused(f"the graph cannot take its input: {error}") from error


def _is_bad_update(error: Exception) -> bool:
    """A reducer may raise any error. LangChain marks a malformed message with a code."""
    frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
    return (
        isinstance(error, InvalidUpdateError)
        or ErrorCode.MESSAGE_COERCION_FAILURE.value in str(error)
        or any(isinstance(frame.f_locals.get("self"), BaseChannel) for frame in frames)
    )


def _as_data(value: Any) -> Any:
    return to_jsonable_python(value, bytes_mode="base64", serialize_unknown=True)


def _check(kind: str, graph: object) -> HeadwaterSaver:
    """The saver of a graph that can be hosted."""
    if not isinstance(graph, Pregel):
        raise ConfigError(f"{kind}.graph must be a compiled graph: graph = builder.compile()")
    for each in (graph, *(subgraph for _, subgraph in graph.get_subgraphs(recurse=True))):
        if isinstance(each, Pregel) and (each.interrupt_before_nodes or each.interrupt_after_nodes):
            raise ConfigError(
                f"{kind}.graph has interrupt_before or interrupt_after, which a recovery would "
                "pass without an answer; call interrupt() in a node instead"
            )
    if graph.checkpointer is None:
        return _default_saver
    if not isinstance(graph.checkpointer, HeadwaterSaver):
        raise ConfigError(
            f"{kind}.graph must be compiled with a HeadwaterSaver, or without a saver"
        )
    return graph.checkpointer

"""LangGraph on Headwater: a checkpoint saver, and graphs that nodes run and recover.

Notes:
- A chat's attempt fails if the graph or ``result()`` raises, or at its ``deadline``.
  ``max_attempts`` applies if it is below ``turn_attempts``. An outage of Kafka, an unknown effect
  and a graph that does not fit its checkpoint never fail a turn.
- A failed turn drops an invalid update. If it has changed nothing, it is undone with its input.
- After a stop, ``data["turn_stopped"]`` is True until the next input runs. Queued inputs stay. A
  graph without ``follow_up`` ignores a stop, and an ``@entrypoint`` keeps nothing of the turn.
- At a stop, a running tool or effect finishes within the ``deadline``, and can still call models
  and tools. Its graph node then has one second to return. After a crash between the two, the
  superstep runs again with the recorded result. An unknown effect must be decided first.
- A stop cancels models, sub-agents in tools, idempotent effects without a key, and other code. Code
  on a thread runs until it uses a LangChain model, a tool or an effect, and its update is dropped.
- Each open tool call of a stopped turn gets its result, with the update of its ``Command``, or else
  an error. If unfinished graph nodes had finished other calls, a call of the tool
  ``finished_before_stop`` lists them, with the first 2,000 characters of each result.
- ``data["stream"]`` maps the id of each AI message to its ``node`` and ``text``, also for
  subgraphs, and leaves out tool calls. It is removed when the result or the questions are stored. A
  repeated step empties it, but a ``RetryPolicy`` leaves the partial text beside the new one.
- A streamed entry is ``internal`` if its model runs in a ``ToolNode``, a graph node named
  ``tools``, or a middleware's ``before_*`` or ``after_*`` hook. AG-UI leaves those out.
- A model that cannot stream appears in one piece. Do not keep ``agent.change()`` open while a model
  streams.
- A deploy also pauses an agent if it renames or removes a deferred graph node, the target of a
  ``Send`` or an unfinished entrypoint, or changes ``defer`` for a graph node with several
  predecessors. ``state.status`` stays running or interrupted. After a rollback, ``hw.result``
  raises ``AgentFailed`` until a node has claimed the agent. A renamed ``@task`` runs again.
- If ``update_state`` drops the only graph node that is due, the agent is paused or the turn fails.
  An update with ``as_node`` counts as that graph node's result.
- After a restore, ``undo_restore`` or a repair, the thread keeps its later state until the agent
  runs, and an edit raises ``Conflict``. The dropped history stays stored until the thread is
  deleted. ``data["thread_mark"]`` records the thread's position.
- A version from the middle of a run continues from that run's last checkpoint. With the middleware,
  a tool gets its recorded result if the undone run called it with the same arguments in the same
  ``state.step``.
- A fork of a finished graph repeats no graph node. With another ``task``, it runs that task on its
  copy of the thread. If a program has written a thread with the fork's id, the fork continues that
  one instead. If a deleted hosted graph has left one, ``hw.fork`` raises ``AgentExists``.
- If you restore only the thread, a chat continues from it. An agent is paused if its thread has
  lost the open question.
- A checkpoint of the agent does not keep its thread's version. If that version or its pages are
  gone, the restored agent is paused. Undo the restore, or use a later version.
- If an older release wrote the restored version and the thread has passed it, the agent is paused.
  Restore ``langgraph/ID`` to the same time, and resume the agent.
- If a fork's thread is missing, and it has asked or called a tool through the middleware, it is
  paused. Call ``copy_thread``, and resume it.
- A stopped turn also keeps the updates of finished graph nodes within a subgraph that is itself a
  graph node. Answers to the turn's closed questions are refused.
- A deploy can change graph nodes and edges that no checkpoint's pending work depends on. A renamed
  graph node does not get the answer to its old question.
- The rewind after a restore includes the thread's subgraphs and answers.
- The self-test for an untested LangGraph needs no Kafka, and runs none of your code. If it fails,
  the node does not start, and answers wait in their inboxes.
- To continue with a renamed graph node, schedule it with ``graph.update_state(config, values,
  as_node=predecessor)``, and run ``headwater resume ID``. It then asks its question again.
- ``update_state`` drops a waiting graph node that a ``Send`` or ``Command(goto=...)`` has
  scheduled. To keep it, name it in the update, as in ``Command(update=values, goto="close")``.
- Processes with different versions of LangGraph can share a thread, unless it has a channel type
  that one of them lacks.
- ``DeltaChannel`` works from LangGraph 1.2, and ``TranscriptChannel`` from 1.3.2.
"""

from importlib import metadata

from headwater.ext._common import needs_extra, stand_in

with needs_extra("langgraph"):
    from headwater.ext.langgraph._copy_threads import acopy_threads, copy_threads
    from headwater.ext.langgraph._saver import HeadwaterSaver

try:
    if metadata.version("langgraph").startswith(("1.0.", "1.1.", "1.2.")):
        raise ImportError("1.3 is the oldest")
    from headwater.ext.langgraph._hosted import HostedGraph
except ImportError as _error:  # the saver works with older versions of LangGraph
    HostedGraph = stand_in(f"HostedGraph needs another LangGraph: {_error}", "langgraph")  # type: ignore[misc]

__all__ = ["HeadwaterSaver", "HostedGraph", "acopy_threads", "copy_threads"]

"""The names of classes in stored data: in objects, in recorded errors and in the digests of calls.

These names are data, so they never change. When a class that a program can store or catch moves to
another module, `STORED_MODULES` keeps its stored name.
"""

STORED_MODULES = {
    "headwater.backup.restore.relocate": "headwater.backup.relocate",
    "headwater.client.watches": "headwater.client.watching",
    "headwater.fleet.routes.status": "headwater.fleet.status",
    "headwater.functions.waits": "headwater.functions.messages",
    "headwater.kafka.consume.scanner": "headwater.kafka.scanner",
    "headwater.lifecycle.queries.outcomes": "headwater.life.outcomes",
    "headwater.lifecycle.repair": "headwater.life.repair",
    "headwater.lifecycle.schedules": "headwater.life.schedules",
    "headwater.log.checkpoint_markers": "headwater.log.notes",
    "headwater.log.lifecycle.causes": "headwater.log.causes",
    "headwater.node.sources.source": "headwater.node.sources",
    "headwater.process.service_threads": "headwater.process.hosting",
    "headwater.producer.effects.blocks": "headwater.agent.effect_blocks",
    "headwater.producer.limits.retry_after": "headwater.agent.retry_after",
    "headwater.producer.messages.inbox_writer": "headwater.agent.inbox_writer",
    "headwater.producer.publish.markers": "headwater.agent.notes",
    "headwater.producer.publish.pending": "headwater.agent.pending",
    "headwater.producer.sessions.restored": "headwater.agent.restored",
    "headwater.producer.sessions.session": "headwater.agent.session",
    "headwater.producer.steps.cycle": "headwater.agent.steps",
    "headwater.recovery.fallbacks": "headwater.recovery.layers",
    "headwater.recovery.history.past": "headwater.recovery.past",
    "headwater.recovery.history.snapshots": "headwater.recovery.listing",
    "headwater.state.change_summary": "headwater.state.describe",
    "headwater.state.runtime.inbox": "headwater.state.inbox",
    "headwater.state.runtime.ledger": "headwater.state.ledger",
    "headwater.state.runtime.lifecycle": "headwater.state.life",
    "headwater.state.values.objects": "headwater.state.objects",
}
"""The modules with such classes that have moved, each with the name that stored data has."""

RENAMED_ERRORS = {
    "headwater.agent.inbox_writer:AgentExpiring": "headwater.agent.inbox_writer:AgentBeingDeleted",
}
"""Names in recorded errors, each with the name under which its class is stored at present."""


def stored_module(cls: type) -> str:
    """The name of a class's module in stored data."""
    return STORED_MODULES.get(cls.__module__, cls.__module__)

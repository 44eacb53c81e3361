"""Pydantic AI: durable runs, and a store for conversations."""

from headwater.ext._common import needs_extra

with needs_extra("pydantic-ai"):
    from headwater.ext.pydantic_ai.durability import HeadwaterDurability
    from headwater.ext.pydantic_ai.store import HeadwaterConversationStore

__all__ = ["HeadwaterConversationStore", "HeadwaterDurability"]

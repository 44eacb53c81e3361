"""LangGraph on Headwater: a checkpoint saver, and graphs that nodes run and recover."""

from headwater.ext._common import needs_extra

with needs_extra("langgraph"):
    from headwater.ext.langgraph._hosted import HostedGraph
    from headwater.ext.langgraph._moving import acopy_threads, copy_threads
    from headwater.ext.langgraph._saver import HeadwaterSaver

__all__ = ["HeadwaterSaver", "HostedGraph", "acopy_threads", "copy_threads"]

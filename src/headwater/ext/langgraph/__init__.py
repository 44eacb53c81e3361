"""LangGraph on Headwater: a checkpoint saver, and graphs that nodes run and recover."""

from importlib import metadata

from headwater.ext._common import needs_extra, stand_in

with needs_extra("langgraph"):
    from headwater.ext.langgraph._moving import acopy_threads, copy_threads
    from headwater.ext.langgraph._saver import HeadwaterSaver

try:
    if metadata.version("langgraph").startswith(("1.0.", "1.1.", "1.2.")):
        raise ImportError("1.3 is the oldest")
    from headwater.ext.langgraph._hosted import HostedGraph
except ImportError as _error:  # the saver works with older versions of LangGraph
    HostedGraph = stand_in(f"HostedGraph needs another LangGraph: {_error}", "langgraph")  # type: ignore[misc]

__all__ = ["HeadwaterSaver", "HostedGraph", "acopy_threads", "copy_threads"]

"""Shared states: many processes write them, and none owns them.

A shared state is an ordinary agent without an owner. Each write is a compare-and-set on its log;
if another write comes first, it is made again on the newer state. So the log has only results, as
plain changes, and the functions that resolve conflicts run in writers alone.
"""

from headwater.shared.conflicts import LAST_WRITER_WINS, MULTI_VALUE, Custom, Resolution
from headwater.shared.shared_state import AsyncSharedState, SharedState
from headwater.shared.version_vectors import VersionOrder, VersionVector, compare, increment, merge

__all__ = [
    "LAST_WRITER_WINS",
    "MULTI_VALUE",
    "AsyncSharedState",
    "Custom",
    "Resolution",
    "SharedState",
    "VersionOrder",
    "VersionVector",
    "compare",
    "increment",
    "merge",
]

# A program can store instances of these classes, and stored data names a class by its module.
Resolution.__module__ = VersionOrder.__module__ = VersionVector.__module__ = __name__

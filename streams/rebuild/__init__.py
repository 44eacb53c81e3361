"""``headwater rebuild``: derives ``snapshots`` and ``index`` again, by replaying ``events``.

The compactor's code folds each partition into temporary files, where every state is proved. Only
then are the two topics replaced. See docs/decisions/0108.
"""

from .job import RebuiltTables, rebuild

__all__ = ["RebuiltTables", "rebuild"]

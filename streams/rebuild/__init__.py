"""``headwater rebuild``: derives ``snapshots`` and ``index`` again, by replaying ``events``.

The compactor's code folds each partition into temporary files, where every state is verified. Only
then are the two topics replaced. See docs/decisions/recovery.md.

``events``, ``checkpoints``, ``layout`` and, with encryption, ``keys`` must be intact. Checkpoints,
inboxes, labels, sleeping agents and skipped records keep working, and erased agents stay erased. A
surviving table is compared with the result, but no state is copied from it.

``TMPDIR`` needs room for both tables uncompressed, plus a second copy of one partition for each
worker. With encryption, these files are encrypted too. After a loss, the index is also held in
memory, and ``--partial`` replays twice.

The old backup is marked, so that ``backup verify`` no longer passes it. ``--compare`` also
recognises a copy without that mark.
"""

from .job import RebuiltTables, rebuild

__all__ = ["RebuiltTables", "rebuild"]

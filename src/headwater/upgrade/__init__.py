"""All knowledge of format 1: migrates clusters, and reads backups and exports.

Only commands and calls that are given such data import this package. ``values``, ``records``,
``snapshots`` and ``events`` read the format; ``translate`` rewrites a partition in a ``spool``;
``cluster``, ``backups`` and ``exports`` apply that to the three kinds of stored data.

Where the format is recorded:

- A cluster has the header ``headwater.format`` on its record in ``layout``. Formats 1 and 2 lack
  it, and differ in their schema fingerprints. The first connection to a format 2 cluster adds a
  record with the header. ``headwater upgrade`` adds another, which raises it to format 5.
- A backup has the field ``format`` in ``backup/manifest``, except in formats 1 and 2.
- An export has two digits after ``HWCKPT``: ``03`` if it is plain, ``04`` if it is encrypted, and
  ``01`` in formats 1 and 2.
"""

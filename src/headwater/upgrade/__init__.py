"""All knowledge of format 1: migrates clusters, and reads backups and exports.

Only commands and calls that are given such data import this package. ``values``, ``records``,
``snapshots`` and ``events`` read the format; ``translate`` rewrites a partition in a ``spool``;
``cluster``, ``backups`` and ``exports`` apply that to the three kinds of stored data.
"""

"""Drills: cause a failure on purpose, and measure detection and recovery.

A drill runs on shadow agents, which are copies on nodes of its own, or on a real node. See
``headwater drill --help``.
"""

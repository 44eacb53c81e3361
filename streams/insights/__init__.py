"""Insights: windowed metrics of the fleet, on the ``metrics`` topic.

Heartbeats, outcomes and the compactor's commits become samples (:mod:`.samples`). Samples are
aggregated by source in panes of a few seconds (:mod:`.windows`), and the panes of a window in its
metrics (:mod:`.aggregates`). All of this is pure. :mod:`.app` is the Faust app around it, and
:mod:`.supervisor` restarts its worker.
"""

"""Recovery and verification of agents' states, from the index, snapshots and events.

One recovery, as a plain ``hw.get`` makes it, is ``Recovery.recover_or_empty`` in `recover`:

1. ``LogReader.lookup`` in `log_reader` finds the agent's index entry and the compactor's position.
   `index` reads the newest records of the index, and `pages` locates an older entry.
2. ``Recovery.read_tail`` reads the *tail*, the events from that position on, on a second thread.
   `tails` caches it for the other agents of the partition.
3. Meanwhile, ``Recovery._from_snapshots`` fetches the snapshots that the entry lists, and
   `headwater.log.snapshots.integrity` verifies that they lead to the entry's head. Only if they do
   not, `fallbacks` searches older snapshots, checkpoints, replica, backup and events.
4. ``Recovery.fold_tail`` applies the tail by the rules of `headwater.log.fold`.

The other modules build on these steps:

- `bulk` recovers many agents, and reads each partition once.
- `followers` keeps recovered agents up to date.
- `state_stream` delivers the newest state of each agent that changes, in a consumer group.
- `history` reads past states, with the help of `chains` and `deletions`.
- `replay` folds all events that are kept; `verify` and `rehearse` compare states with a replay.
- `predict` and `calibrate` estimate how long a recovery takes.
- `derive` declares the states and topics from which a lost state can be computed.
- `partition_states` reports the compactor's progress.
"""

from __future__ import annotations

from headwater.recovery.recover import Failed, Recovered, Recovery

__all__ = ["Failed", "Recovered", "Recovery"]

"""The newest state of each agent, as it changes. ``hw.states`` and ``headwater feed`` read it.

The stream follows ``index``, which is compacted, names every agent, and keeps the head of a deleted
one for good. Its records only say *which* agents have changed. What is delivered is the agent's
present entry, so a reader that is far behind never delivers an outdated or erased state.

- `items` says what is delivered for an agent.
- `cursor` records which agents of a partition are due, and how far all are done.
- `history` detects a restore or a partial rebuild, which make derived stores wrong.
- `known_states` keeps the last states of busy agents.
- `reader` joins the consumer group, and reads the states.
"""

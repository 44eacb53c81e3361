"""Names a cluster's history, within which no version falls and no agent vanishes undeleted.

A restore or a partial rebuild begins a new history, and what was derived from the former one is
wrong. A feed has its history in its topic. A group of ``hw.states`` cannot store one, because Kafka
deletes its offsets with ``index``, and a restore may go to other brokers. So its program names it.
"""

from __future__ import annotations

from headwater.config import Config
from headwater.errors import TopicMismatch
from headwater.kafka.topics.guard import guard_of
from headwater.kafka.topics.layout import read_layout
from headwater.kafka.topics.restore_mark import was_restored


def history_of(config: Config) -> str:
    """The name of the history at this process's last connect."""
    guard = guard_of(config)
    return f"{guard.ids.get(config.topic('events'))}.{guard.lossy_rebuilds}"


def check_history(config: Config, named: str | None) -> None:
    """Raise :class:`TopicMismatch` if the cluster has had a former history, unless the present one
    is ``named``.
    """
    if named == (present := history_of(config)):
        return
    # The layout is read again, since a restore can fill the empty topics of an open connection.
    if guard_of(config).lossy_rebuilds or was_restored(read_layout(config)):
        raise TopicMismatch(
            f"topics {config.prefix}* come from a restore-cluster or partial rebuild, which can "
            "lose versions and agents. Empty any store that you have filled from hw.states before "
            f"that, and from now on pass history={present!r}"
        )

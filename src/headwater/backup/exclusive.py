"""Exclusive use of a cluster's topics during a restore."""

from __future__ import annotations

from contextlib import closing

from headwater.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.errors import Conflict
from headwater.fleet.nodes import NodeProcess, NodeTable
from headwater.fleet.records import ProcessRole
from headwater.fleet.tables import TopicTables
from headwater.kafka.access import COMPACTOR
from headwater.kafka.writer import take_over_id

_HISTORY_S = 120.0
_POLL_S = 0.05
_HARMLESS = (ProcessRole.CLIENT, ProcessRole.INSIGHTS)


def check_no_services(config: Config) -> None:
    """Raise :class:`Conflict` if a service runs, which would act on half-written topics. Waits for
    the lease of one that was killed.
    """
    starts = {"heartbeats": wall_ms() - round(_HISTORY_S * 1000)}
    with closing(TopicTables().follow(config, starts)) as tables:
        tables.catch_up()
        while services := _with_lease(tables.nodes):
            for each in services:
                if each.read_s > tables.nodes.live_since_s:
                    raise Conflict(
                        f"{each.beat.role.value.lower()} {each.node_id!r} runs on {config.prefix}*;"
                        " stop `headwater up` and all services, and run the restore again"
                    )
            tables.read(_POLL_S)


def _with_lease(nodes: NodeTable) -> list[NodeProcess]:
    services = (each for each in nodes.others.values() if each.beat.role not in _HARMLESS)
    return [each for each in services if suspended_clock() - each.read_s <= each.lease_s]


def fence_compactor(config: Config, partition: int) -> None:
    """Make the compactor of a partition read the index again before it commits anything."""
    name = COMPACTOR.transactional_id(config, partition)
    take_over_id(config, name, "index", f"fencing {name}").close()

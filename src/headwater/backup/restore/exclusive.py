"""Exclusive use of a cluster's topics during a restore or a rebuild."""

from __future__ import annotations

from collections.abc import Container
from contextlib import closing

from headwater.concurrency.clock import suspended_clock, wall_ms
from headwater.config import Config
from headwater.errors import Conflict
from headwater.fleet.nodes import NodeProcess, NodeTable
from headwater.fleet.records import NodeMode, ProcessRole
from headwater.fleet.tables import TopicTables
from headwater.kafka.groups.listing import running_groups
from headwater.kafka.health.broker_clock import check_clock
from headwater.kafka.produce.writer import take_over_id
from headwater.kafka.topics.acls import COMPACTOR, feed_group, states_group

_HISTORY_S = 120.0
_POLL_S = 0.05
_HARMLESS = (ProcessRole.CLIENT, ProcessRole.INSIGHTS, ProcessRole.NODE)


def check_no_services(config: Config) -> None:
    """Raise :class:`Conflict` if a service runs, which would act on half-written topics."""
    if found := _running_stream(config) or running_process(config, _HARMLESS):
        raise Conflict(
            f"{found} runs on {config.prefix}*; stop `headwater up` and all services, and run the "
            "restore again"
        )


def _running_stream(config: Config) -> str | None:
    """A feed or a reader of ``hw.states``. Their heartbeats are those of any client."""
    feeds, readers = feed_group(config, ""), states_group(config, "")
    for group in running_groups(config):
        if group.startswith(feeds):
            return f"the feed of {group.removeprefix(feeds)}"
        if group.startswith(readers):
            return f"a program that reads hw.states in the group {group.removeprefix(readers)!r}"
    return None


def running_process(config: Config, ignored: Container[ProcessRole] = ()) -> str | None:
    """Role and name of a process that sends heartbeats. Waits for the lease of a killed one.

    Raises :class:`WrongClock`: retention would go by the times that a restore or rebuild writes.
    """
    check_clock(config)
    starts = {"heartbeats": wall_ms() - round(_HISTORY_S * 1000)}
    with closing(TopicTables().follow(config, starts)) as tables:
        tables.catch_up()
        while processes := _with_lease(tables.nodes, ignored):
            for each in processes:
                if each.read_s > tables.nodes.live_since_s:
                    return f"{each.beat.role.value.lower()} {each.node_id!r}"
            tables.read(_POLL_S)
    return None


def _with_lease(nodes: NodeTable, ignored: Container[ProcessRole]) -> list[NodeProcess]:
    unstopped = (each for each in nodes.latest.values() if each.mode is not NodeMode.STOPPED)
    known = (*nodes.others.values(), *unstopped)
    processes = (each for each in known if each.beat.role not in ignored)
    return [each for each in processes if suspended_clock() - each.read_s <= each.lease_s]


def fence_compactor(config: Config, partition: int) -> None:
    """Make the compactor of a partition read the index again before it commits anything."""
    name = COMPACTOR.transactional_id(config, partition)
    take_over_id(config, name, "index", f"fencing {name}").close()

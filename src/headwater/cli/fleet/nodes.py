"""Commands that inspect nodes: ``nodes`` and ``locate``."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import connected, fleet_config, load_config, reading
from headwater.cli.errors import Exit, NoTopics
from headwater.cli.options import COMPLETION_TIMEOUT, agent_argument, json_option, long_option
from headwater.cli.output import (
    age,
    counted,
    echo,
    emit_columns,
    emit_fields,
    emit_json,
    emit_table,
    local_time,
    record_json,
    say,
    size,
)
from headwater.concurrency.clock import wall_ms
from headwater.errors import AgentNotFound, HeadwaterError
from headwater.fleet.processes import (
    ProcessView,
    live_by_role,
    process_views,
    read_nodes,
    read_processes,
)
from headwater.fleet.records import AgentReport, ProcessRole
from headwater.state.ids import is_built_in

if TYPE_CHECKING:
    from headwater.config import Config
    from headwater.fleet.records import PeerReport, Route
    from headwater.recovery import Recovery


def complete_node_ids(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    """Ids of running nodes for the shell's completion; none if Kafka does not answer in time."""
    try:
        live = live_by_role(read_processes(fleet_config(ctx, read_timeout=COMPLETION_TIMEOUT)))
        return [id_ for id_ in live[ProcessRole.NODE] if id_.startswith(incomplete)]
    except HeadwaterError:
        return []


@click.command()
@click.argument("node_ids", nargs=-1, metavar="[NODE]...", shell_complete=complete_node_ids)
@click.option("--agents", "of_agents", is_flag=True, help="List the agents on the nodes instead.")
@long_option
@json_option
def nodes(node_ids: tuple[str, ...], of_agents: bool, long: bool, as_json: bool) -> Exit:
    """List the nodes, clients and services.

    Shows which services run, and how to start the others. Reads the heartbeats of the last minute.
    A node is "silent" if its lease expired without a new heartbeat. UNREACHABLE lists the nodes
    that it cannot connect to, with the number of failed attempts in a row and the time since the
    last answer.
    """
    from headwater.concurrency.threads import together

    is_overview = not (node_ids or of_agents or as_json)
    try:
        config = fleet_config()
        asleep, (processes, found) = together(
            _count_sleeping if is_overview else lambda: 0, partial(_read_fleet, config)
        )
    except NoTopics as error:
        say(str(error))
        asleep, processes, found = 0, [], {}
    present = [name for name, node in found.items() if not node.has_left]
    wanted = [found[name] for name in node_ids or present if name in found]
    if as_json:
        others = [each for each in processes if each.role is not ProcessRole.NODE]
        emit_json([_process_json(each) for each in [*wanted, *([] if node_ids else others)]])
    elif of_agents:
        rows = [_agent_cells(node, agent) for node in wanted for agent in node.agents()]
        if rows:
            emit_columns(_AGENTS_LONG if long else _AGENTS, rows, _NUMBERS)
        else:
            say("no agents")
    else:
        if wanted:
            emit_columns(_LONG if long else _SHORT, map(_node_cells, wanted), _NUMBERS)
        if not node_ids:
            _print_others(processes, any_node=bool(wanted))
        if asleep:
            echo()
            echo(f"{counted(asleep, 'agent')} asleep: waiting without a node")
    if missing := [name for name in node_ids if name not in found]:
        say(f"no such node: {', '.join(missing)}")
        return Exit.NOT_FOUND
    return Exit.OK


def _print_others(processes: list[ProcessView], *, any_node: bool) -> None:
    """The live clients and services, and how to start what is missing."""
    from headwater.fleet.components import SERVICES
    from headwater.process.services import missing_services

    if any_node:
        echo()
    else:
        say("no nodes; start one with `headwater node run MODULE:CLASS`")
    live = live_by_role(processes)
    lacks, rows = missing_services(load_config()), []
    for role, command in SERVICES.items():
        advice = lacks.get(role.lower(), f"start one: headwater {command}")
        rows.append([role.lower(), len(live[role]), ", ".join(live[role]) or advice])
    clients = live[ProcessRole.CLIENT]
    rows.append(["client", len(clients), ", ".join(clients) or "-"])
    emit_table(["ROLE", "LIVE", "PROCESSES"], rows, "LIVE")


def _read_fleet(config: Config) -> tuple[list[ProcessView], dict[str, ProcessView]]:
    processes = read_processes(config)
    return processes, read_nodes(config, processes)


def _count_sleeping() -> int:
    """Nodes are worth listing also while the index cannot be read."""
    from headwater.lifecycle.queries.finder import AgentFinder
    from headwater.log.snapshots.index_lists import LifeStage

    with suppress(HeadwaterError), reading(load_config(read_timeout=_COUNT_TIMEOUT)) as recovery:
        return AgentFinder.of(recovery).counts(listed_only=True)[LifeStage.ASLEEP]
    return 0


_COUNT_TIMEOUT = timedelta(seconds=3)
_SHORT = "NODE MODE LAST_SEEN AGENTS KINDS UNREACHABLE"
_LONG = "NODE MODE LAST_SEEN AGENTS KINDS CPU MEMORY DISK_FREE LOOP_LAG BROKER UNREACHABLE"
_AGENTS = "ID NODE STATE VERSION RESTARTS LAST_ERROR"
_AGENTS_LONG = "ID NODE KIND EPOCH VERSION STEPS STATE RESTARTS LAST_ERROR"
_NUMBERS = "AGENTS CPU MEMORY DISK_FREE LOOP_LAG BROKER EPOCH VERSION STEPS RESTARTS"


def _node_cells(node: ProcessView) -> dict[str, object]:
    process = node.process
    kinds = {route.kind for route in node.routes}.union(process.kinds if process else ())
    cells: dict[str, object] = dict.fromkeys(_LONG.split(), "-")
    cells |= {
        "NODE": node.node_id,
        "MODE": node.mode,
        "AGENTS": len(node.agents()),
        "KINDS": ", ".join(sorted(kind for kind in kinds if not is_built_in(kind))) or "-",
    }
    if node.silent_ms is not None:
        cells["LAST_SEEN"] = f"{age(node.silent_ms)} ago"
    if process is None or not node.is_live:
        return cells
    unreachable = [peer for _, peer in sorted(process.peers.items()) if not peer.reachable]
    at = process.beat.sent_at
    cells["UNREACHABLE"] = ", ".join(_unreachable(peer, at) for peer in unreachable) or "-"
    if (found := process.resources) is not None:
        cells["CPU"] = f"{found.cpu:.2f}"
        cells["MEMORY"] = size(found.memory_bytes)
        cells["DISK_FREE"] = f"{found.disk_free_bytes / 1e9:.1f} GB"
        cells["LOOP_LAG"] = f"{found.loop_lag_ms:.0f}ms"
        cells["BROKER"] = "-" if found.broker_rtt_ms < 0 else f"{found.broker_rtt_ms:.0f}ms"
    return cells


def _unreachable(peer: PeerReport, now_ms: int) -> str:
    """A peer that does not answer; ``now_ms`` is by the clock of the node that reports it."""
    answered = f"{age(now_ms - peer.answered_at)} ago" if peer.answered_at else "never"
    return f"{peer.node_id} ({peer.failures} failed, answered {answered})"


def _agent_cells(node: ProcessView, agent: AgentReport) -> dict[str, object]:
    return {
        "ID": agent.agent_id,
        "NODE": node.node_id,
        "KIND": agent.kind,
        "EPOCH": agent.epoch,
        "VERSION": agent.version,
        "STEPS": agent.step,
        "STATE": node.state_of(agent),
        "RESTARTS": agent.restarts,
        "LAST_ERROR": agent.last_error or "-",
    }


def _process_json(node: ProcessView) -> dict[str, Any]:
    process = node.process
    return {
        **record_json(node, "node_id role mode silent_ms"),
        "routes": [route.agent_id for route in node.routes],
        "heartbeat": process
        and {
            **record_json(process.beat, "incarnation sequence lease_ms address"),
            "agents": [
                record_json(each) | {"state": node.state_of(each)} for each in node.agents()
            ],
            "kinds": [
                record_json(each) for each in process.kinds.values() if not is_built_in(each.kind)
            ],
            "peers": [record_json(each) for each in process.peers.values()],
            "resources": process.resources and record_json(process.resources),
        },
    }


@click.command()
@agent_argument()
@click.option("--follow", is_flag=True, help="Print a line for each change, until Ctrl-C.")
@json_option
def locate(agent_id: str, follow: bool, as_json: bool) -> None:
    """Show which node runs an agent.

    STATUS is RUNNING, PAUSED, STOPPED or QUARANTINED, or DOWN if the node has stopped sending
    heartbeats: the agent then resumes on another node once that one takes it over. PENDING says
    which node an agent without one waits for. An agent that has finished or sleeps shows its last
    node. A finished agent is DONE, FAILED or CANCELLED; --json and --follow print its route, which
    is DONE for all three.
    """
    from headwater.cli.agents.refusals import read_program_refusals
    from headwater.fleet.routes.table import follow_routes

    with connected() as client:
        try:
            route = client.locate(agent_id)
        except AgentNotFound:
            if not read_program_refusals(client.config, [agent_id]):
                fleet_config()  # its error says more, if no node has ever run
            raise
        if not follow:
            ending = "" if as_json else _status_by_log(client._recovery, route)
            _print_location(route, _nodes_for(client._recovery, route), as_json, ending)
            return
        _print_change(route, as_json)
        for each in follow_routes(client.config, follow=True, timeout=None):
            if each.agent_id == agent_id and each != route:
                route = each
                _print_change(route, as_json)


def _status_by_log(recovery: Recovery, route: Route) -> str:
    """The status that a route does not show: FAILED or CANCELLED for an agent that has ended so,
    and OWNED for one that a program has opened.
    """
    from headwater.cli.agents.refusals import program_refusals, read_lives
    from headwater.log.lifecycle.entry import FAILED
    from headwater.recovery.bulk import read_life

    if route.status != "DONE":
        name = route.agent_id
        refusals = program_refusals(recovery.config, read_lives(recovery, [name]), {name: route})
        return f"OWNED: {refusals[name]}" if refusals else ""
    if (life := read_life(recovery, route.agent_id)).outcome != FAILED:
        return ""
    return "CANCELLED" if life.is_cancelled else "FAILED"


def _nodes_for(recovery: Recovery, route: Route) -> dict[str, ProcessView]:
    """At least a route's node. Only for a pending one are all heartbeats read."""
    from headwater.fleet.recent_heartbeats import RecentHeartbeats
    from headwater.producer.ownership.lease import heartbeat_partition

    views = read_processes(recovery.config) if route.pending else []
    if route.node_id:
        now_ms = wall_ms()
        recent = RecentHeartbeats(recovery.scans, heartbeat_partition(route.node_id), is_brief=True)
        recent.live()
        views = process_views(recent.table, now_ms)
    return {each.node_id: each for each in views if each.role is ProcessRole.NODE}


def _print_change(route: Route, as_json: bool) -> None:
    if as_json:
        emit_json(record_json(route), in_line=True)
    else:
        when = local_time(route.updated_at)
        echo(f"{when}  {route.status}  {route.node_id}  epoch {route.epoch}  {route.address}")


def _print_location(
    route: Route, nodes: dict[str, ProcessView], as_json: bool, ending: str = ""
) -> None:
    from headwater.fleet.routes.status import is_queued

    node = nodes.get(route.node_id, ProcessView(route.node_id))
    if as_json:
        node_json = record_json(node, node_mode="mode", node_silent_ms="silent_ms")
        emit_json(record_json(route) | node_json)
        return
    status = ending or route.status.value
    if is_queued(route, (each.process for each in nodes.values() if each.process and each.is_live)):
        status = "RUNNING: it waits without a node, for a place within max_running"
    elif route.pending:
        status = f"PENDING: it waits for a node that runs kind {route.kind!r}"
        if route.needed_version:
            status += f" and knows version {route.needed_version} of its state"
    elif route.is_asleep:
        status = "RUNNING: it waits without a node"
    elif not node.is_live and status == "RUNNING":
        status = f"DOWN: node {node.node_id} has sent no heartbeat for a minute or more"
        if node.silent_ms is not None:
            status = f"DOWN: node {node.node_id} sent its last heartbeat {age(node.silent_ms)} ago"
    fields = [("agent", route.agent_id), ("node", route.node_id or "-"), ("status", status)]
    names = ["address", "epoch", "kind"]
    if not ending:
        names.insert(0, "reason")
    emit_fields(
        [*fields, *((name, getattr(route, name)) for name in names if getattr(route, name))]
    )

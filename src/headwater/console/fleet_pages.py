"""What the pages of the fleet show: the overview and the lists."""

from __future__ import annotations

from headwater.console.agent_list import ORDERS, AgentQuery
from headwater.console.census import AgentCensus
from headwater.console.cluster import ClusterWatch
from headwater.console.markup import PageAddress, PageData, heading
from headwater.console.plots import plots_of
from headwater.console.sources import limit_rows, source_rows
from headwater.console.tables import FleetTables
from headwater.fleet.components import SERVICES, source_component
from headwater.fleet.failures.drills import SHADOW_KIND
from headwater.fleet.failures.incidents import Incident
from headwater.fleet.metrics import FLEET
from headwater.fleet.processes import ProcessView, live_by_role
from headwater.fleet.records import ProcessRole, Severity
from headwater.fleet.routes.status import LifeStatus
from headwater.log.snapshots.index_lists import LifeStage

_DRILLS_SHOWN = 5


def overview(watch: ClusterWatch, here: PageAddress) -> PageData:
    """Health, open failures, metrics, nodes, services and drills. Nothing else counts a drill."""
    cluster, component = watch.cluster(), here.get("of", FLEET)
    tables, census = cluster.tables, cluster.census()
    counts = _counts(census)
    processes = _without_drills(tables.processes())
    latest, series = tables.metrics(component)
    live = live_by_role(processes)
    nodes = [each for each in processes if each.role is ProcessRole.NODE]
    return {
        "agents": cluster.counts.total() if counts is None else sum(counts.values()),
        "counts": counts,
        "asleep": census.asleep if census else cluster.counts[LifeStage.ASLEEP],
        "unlisted": cluster.uncounted,
        **_failures(tables),
        "unescalated": tables.unescalated(),
        "nodes": nodes,
        "routed": tables.routed,
        "unhosted": tables.unhosted(),
        "stranded": sum(tables.routed[node.node_id] for node in nodes if not node.is_live),
        "services": [(role.lower(), verb, live[role]) for role, verb in SERVICES.items()],
        "missing": [role.lower() for role in SERVICES if not live[role]],
        "clients": len(live[ProcessRole.CLIENT]),
        "component": component,
        "latest": {
            each.component: each for each in latest if not tables.is_of_drill(each.component)
        },
        "plots": plots_of(series, tables.as_of, fleet=component == FLEET),
    }


def _failures(tables: FleetTables) -> PageData:
    """The incidents, alerts and drills of the overview."""
    found = [each for each in tables.incidents() if not each.is_of_drill]
    rank = list(Severity).index
    return {
        "open": sorted((i for i in found if i.open), key=lambda i: -rank(Severity(i.severity))),
        "past": [each for each in found[:100] if not each.open][:3],
        "alerts": {key: alert for key, alert in tables.alerts().items() if not alert.drill},
        "drills": tables.drills()[:_DRILLS_SHOWN],
        "drilled": {each.failure_id for each in tables.incidents() if each.verdict},
    }


def agents(watch: ClusterWatch, here: PageAddress) -> PageData:
    """A page of the agents that match the filters."""
    cluster, query = watch.cluster(), AgentQuery.of(here)
    census = cluster.census()
    found, counts = cluster.listing.find(query, watch.problem, census), _counts(census)
    paging = here.paging(len(found.agents))
    is_all = not (found.last or query.after)
    total = None
    if counts is not None and not query.has_filter and query.statuses != {LifeStatus.CANCELLED}:
        total = sum(counts.get(each, 0) for each in query.statuses or counts)
    processes = _without_drills(cluster.tables.processes())
    owners = {each.node_id for each in processes if each.role not in SERVICES}
    return {
        "found": found,
        "counts": {} if query.has_filter else counts,
        "unlisted": cluster.uncounted if census else "",
        "paging": paging,
        "is_all": is_all,
        "total": paging.total if is_all else total,
        "choices": {
            "status": list(LifeStatus),
            "kind": sorted(
                {*cluster.tables.kinds(), *(cluster.resting_kinds or ())} - {SHADOW_KIND}
            ),
            "owner": sorted(owners),
        },
        "orders": ORDERS,
    }


def _without_drills(processes: list[ProcessView]) -> list[ProcessView]:
    return [each for each in processes if not (each.process and SHADOW_KIND in each.process.kinds)]


def _counts(census: AgentCensus | None) -> dict[LifeStatus, int] | None:
    if census is None:
        return None
    counts = census.counts
    return {status: counts[status] for status in LifeStatus if counts[status]}


def sources(watch: ClusterWatch, here: PageAddress) -> PageData:
    """Sources with their lag, limits, schedules and dead letters."""
    cluster = watch.cluster()
    tables, processes = cluster.tables, cluster.tables.processes()
    live = [each.process for each in processes if each.process and each.is_live]
    kinds = (k for p in live for k in p.kinds.values() if k.max_running or k.max_running_per_label)
    # Every node counts the queued agents that have no node, so the largest number counts.
    limited = {k.kind: k for k in sorted(kinds, key=lambda k: (k.kind, k.queued or 0))}
    read = cluster.sources.sections(list(limited), here.get("after"), watch.problem)
    conditions = (each for process in live for each in process.conditions or ())
    return {
        **read,
        "rows": source_rows(processes, read["groups"].value or {}),
        "blocked": {c.component: c.message for c in conditions if c.name == "SourceBlocked"},
        "source_component": source_component,
        "limited": limited,
        "limits": limit_rows(live),
        "open": [i for i in tables.incidents() if i.component.startswith("source:") and i.open],
        "alerts": tables.alerts(),
    }


def incidents(watch: ClusterWatch, here: PageAddress) -> PageData:
    """A page of the incidents, newest first."""
    tables, text = watch.cluster().tables, here.get("q").strip().casefold()
    found = [
        each
        for each in tables.incidents()
        if here.get("status") in ("", _group(each)) and text in _searched(each).casefold()
    ]
    paging = here.paging(len(found))
    return {
        "incidents": paging.of(found),
        "paging": paging,
        "alerts": tables.alerts(),
    }


def _group(incident: Incident) -> str:
    if incident.is_of_drill:
        return "drill"
    return "open" if incident.open else "resolved"


def _searched(each: Incident) -> str:
    """What the list shows of an incident, with its id and type."""
    drill = f"drill {each.verdict}" if each.verdict else ""
    shown = f"{heading(each)} · {each.component} {each.description}"
    return f"{each.failure_id} {each.type} {drill} {shown}"

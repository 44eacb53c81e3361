"""Commands that run agents and nodes: ``start``, ``stop``, ``pause``, ``resume``, ``migrate`` and
``node``.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from itertools import chain
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.agents.results import label_option
from headwater.cli.connection import (
    audit_request,
    fleet_config,
    load_config,
    reading,
    user,
)
from headwater.cli.errors import Exit, NoTopics
from headwater.cli.fleet.nodes import complete_node_ids
from headwater.cli.options import (
    agents_argument,
    change_options,
    duration_option,
)
from headwater.cli.output import confirm, counted, emit_json, emit_table, record_json, say
from headwater.cli.run.app_process import develop
from headwater.cli.run.app_settings import variables
from headwater.cli.run.node_process import run
from headwater.cli.values import parse_task, tagged_option
from headwater.concurrency.clock import wall_ms
from headwater.errors import AgentExists, AgentNotFound, AgentOwned, HeadwaterError
from headwater.fleet.processes import read_processes
from headwater.state.ids import is_built_in

if TYPE_CHECKING:
    from headwater.cli.agents.refusals import AgentLives
    from headwater.client import Client
    from headwater.config import Config
    from headwater.fleet.commands import CommandClient, CommandResult
    from headwater.fleet.processes import ProcessView
    from headwater.fleet.records import Command, Route

AgentIds = tuple[str, ...]
Placement = Mapping[str, Iterable[tuple[str, str]]]
"""For each node id, agents with their kinds."""

_NODE_STOP_S = 7.0
"""A node gives a step five seconds. After this time, ``stop`` claims the agent itself."""

_NODE_COMMANDS = (
    "start", "stop", "pause", "resume", "restart", "migrate", "throttle", "read-only",
    "read-write", "checkpoint", "verify", "drain",
)  # fmt: skip


def _send_options(command: Callable[..., Any]) -> Any:
    """The options of every command that nodes execute."""
    command = change_options(command)
    return duration_option("--timeout", "30s", "How long to wait for the result.")(command)


@click.command()
@agents_argument(required=True)
@click.option("--kind", metavar="NAME", help="The agents' class. Default: their previous class.")
@click.option(
    "--node",
    "node_id",
    metavar="NODE",
    shell_complete=complete_node_ids,
    help="The node to run them on. Default: the one with the fewest agents.",
)
@click.option("--force", is_flag=True, help="Start quarantined agents too.")
@click.option("--task", metavar="VALUE", help="The task of new agents: JSON or plain text.")
@tagged_option
@label_option("A label of new agents; repeat for more.")
@_send_options
def start(
    agent_ids: AgentIds, kind: str | None, node_id: str | None, force: bool, **options: Any
) -> Exit:
    """Start agents on nodes.

    New agents need --kind. Stopped agents resume with the state that they had. With --task or
    --label, or while no node runs, the start is kept until a node of this kind takes it.
    Exits with 1 if an agent has finished, is paused or quarantined, or has another kind, task or
    label in its first start.
    """
    from headwater.concurrency.threads import together

    task, labels = options.pop("task"), options.pop("labels")
    kept = task is not None or bool(labels)
    is_placed = bool(node_id or force)
    if kept and is_placed:
        raise click.UsageError(
            "--task and --label cannot be combined with --node or --force; start the agent on any "
            "node, and then move it with `headwater migrate`"
        )
    task = parse_task(task, options.pop("tagged"))
    try:
        config = fleet_config()
        (routes, lives), views = together(
            lambda: _routes_and_lives(config, agent_ids, needs_routes=not (kept and kind)),
            lambda: None if node_id else _processes(config, are_needed=not kept),
        )
    except NoTopics:
        if is_placed or not kind:
            _refuse_programs(load_config(), agent_ids, AgentNotFound)
            raise
        config, routes, lives, views = load_config(), {}, {}, []
        with contextlib.suppress(NoTopics):
            routes, lives = _routes_and_lives(config, agent_ids, needs_routes=False)
    kept = kept or _has_other_kind(routes, kind, is_placed=is_placed)
    nodes = [p for p in views or () if not kept and (p.role, p.mode) == ("NODE", "RUNNING")]
    if not kind:
        _check_known(config, agent_ids, routes, "; for a new agent, pass its class with --kind")
    kept = not (nodes or is_placed)
    refused = _refused_starts(config, lives, routes, force=force, is_kept=kept)
    kinds = {name: kind or routes[name].kind for name in agent_ids if name not in refused}
    results: list[CommandResult] | None = []
    if kinds and kept:
        results = _keep_starts(kinds, task, labels, views, options)
    elif kinds:
        results = _start_on_nodes(config, kinds, node_id, nodes, routes, force=force, **options)
    if results is not None:
        return print_results([*results, *refused.values()], options["as_json"])
    return print_results([*refused.values()], options["as_json"]) if refused else Exit.OK


def _routes_and_lives(
    config: Config, agent_ids: AgentIds, *, needs_routes: bool = True
) -> tuple[dict[str, Route], AgentLives]:
    """The result of :func:`_routes` and the agents' lives, from one read of the log."""
    from headwater.cli.agents.refusals import read_lives
    from headwater.concurrency.threads import together
    from headwater.lifecycle.queries.finder import route_by_log, route_of_life

    with contextlib.ExitStack() as stack:
        recovery, routes = together(
            lambda: stack.enter_context(reading(config)),
            lambda: _stored_routes(config, agent_ids) if needs_routes else {},
        )
        # After the routes, because an agent that finishes or falls asleep loses its route.
        lives = read_lives(recovery, agent_ids)
        for name in [name for name, route in routes.items() if route is None]:
            # The index entry of an agent that is left out is damaged, and this raises its error.
            routes[name] = (
                route_of_life(*lives[name]) if name in lives else route_by_log(recovery, name)
            )
    return {name: route for name, route in routes.items() if route is not None}, lives


def _refused_starts(
    config: Config, lives: AgentLives, routes: Mapping[str, Route], *, force: bool, is_kept: bool
) -> dict[str, CommandResult]:
    from headwater.cli.agents.refusals import program_refusals, start_refusals
    from headwater.fleet.commands import CommandResult

    reasons = start_refusals(lives, routes, force=force, is_kept=is_kept)
    if not is_kept:  # else `hw.start` decides
        reasons |= program_refusals(config, lives, routes)
    return {
        name: CommandResult(agent_id=name, node_id="", ok=False, error=why)
        for name, why in reasons.items()
    }


def _keep_starts(
    kinds: Mapping[str, str],
    task: Any,
    labels: Mapping[str, str],
    views: list[ProcessView] | None,
    options: Mapping[str, Any],
) -> list[CommandResult] | None:
    """Write the starts to the log, where nodes find them. Returns None for a dry run."""
    if views is not None:
        _warn_of_missing_kinds(set(kinds.values()), views)
    what = f"start {_names(list(kinds))} on any node that runs their kind"
    if not confirm(what, yes=options["yes"], dry_run=options["dry_run"]):
        return None
    return _call_each(
        "start",
        [[name] for name in kinds],  # in the order of their queue
        lambda hw, name: hw.start(name, kind=kinds[name], task=task, labels=labels),
        options["reason"],
    )


def _start_on_nodes(
    config: Config,
    kinds: dict[str, str],
    node_id: str | None,
    nodes: list[ProcessView],
    routes: Mapping[str, Route],
    *,
    force: bool,
    **options: Any,
) -> list[CommandResult] | None:
    """Ask the node ``node_id``, or else any of ``nodes``. Returns None for a dry run."""
    seconds = options["timeout"].total_seconds()
    arguments = {"timeout_s": seconds} | ({"force": True} if force else {})
    if not node_id:
        return _start_anywhere(config, kinds, nodes, arguments, routes, **options)
    placement = {node_id: list(kinds.items())}
    if not confirm(_describe("start", placement), yes=options["yes"], dry_run=options["dry_run"]):
        return None
    reason = options["reason"]
    return _ask(config, "start", placement, arguments, routes, reason, seconds, follows=False)


def _has_other_kind(routes: Mapping[str, Route], kind: str | None, *, is_placed: bool) -> bool:
    """Whether any agent has another kind. A node would not refuse that start, so ``hw.start`` has
    to decide. That cannot choose a node, so a start that ``is_placed`` raises `AgentExists` here.
    """
    others = {name: route.kind for name, route in routes.items() if kind and route.kind != kind}
    if others and is_placed:
        name, stored = min(others.items())
        raise AgentExists(
            f"agent {name!r} is of kind {stored!r}, not {kind!r}. That first request is stored; "
            "leave out --kind, or use another id"
        )
    return bool(others)


def _processes(config: Config, *, are_needed: bool) -> list[ProcessView] | None:
    try:
        return read_processes(config)
    except HeadwaterError:
        if are_needed:
            raise
        return None  # a start that is kept needs no right to read heartbeats


def _warn_of_missing_kinds(kinds: set[str], views: list[ProcessView]) -> None:
    served = {
        kind for each in views if each.is_live and each.process for kind in each.process.kinds
    }
    others = ", ".join(sorted(kind for kind in served if not is_built_in(kind)))
    advice = f"Nodes run {others}." if others else "Start one with `headwater node run MODULE`."
    for kind in sorted(kinds - served):
        say(f"Warning: no node runs kind {kind!r}, so its agents will wait. {advice}")


@click.command()
@agents_argument(required=True)
@_send_options
def stop(agent_ids: AgentIds, **options: Any) -> Exit:
    """Stop agents until they are started again."""
    config, routes = _hosted(agent_ids)
    what, reason, timeout = f"stop {_names(list(routes))}", options["reason"], options["timeout"]
    if not confirm(what, yes=options["yes"], dry_run=options["dry_run"]):
        return Exit.OK
    began_s, results = time.monotonic(), dict[str | None, "CommandResult"]()
    if all(route.node_id and route.needs_node and not route.is_asleep for route in routes.values()):
        seconds = min(timeout.total_seconds(), _NODE_STOP_S)
        asked = _ask(config, "stop", _placement(routes), {}, routes, reason, seconds, follows=True)
        results = {each.agent_id: each for each in asked if each.agent_id}
    left = [name for name in routes if name not in results or not results[name].ok]
    left_s = timeout.total_seconds() - (time.monotonic() - began_s)
    if left and (left_s > 0 or not results):
        # Queued ones first, or they would get the places of those that run.
        groups = [
            [n for n in left if not routes[n].node_id],
            [n for n in left if routes[n].node_id],
        ]

        def call(hw: Client, name: str) -> None:
            hw.stop(name, reason=reason, timeout=max(left_s, 0.0))

        results |= {each.agent_id: each for each in _call_each("stop", groups, call, reason)}
    return print_results(list(results.values()), options["as_json"])


@click.command()
@agents_argument(required=True)
@_send_options
def pause(agent_ids: AgentIds, **options: Any) -> Exit:
    """Pause agents: they begin no further steps.

    They stay on their nodes. If a node fails, another one takes them over, paused.
    """
    return _send_to_owners("pause", agent_ids, **options)


@click.command()
@agents_argument()
@click.option("--kind", metavar="NAME", help="Resume all paused agents of this kind.")
@_send_options
def resume(agent_ids: AgentIds, kind: str | None, **options: Any) -> Exit:
    """Resume paused agents.

    Use --kind after an outage. It also resumes the agents that a person has paused.
    """
    import headwater

    if bool(agent_ids) == (kind is not None):
        raise click.UsageError("pass either ids or --kind")
    if kind is not None:
        with headwater.connect(load_config(), follow_index=True) as client:
            agent_ids = tuple(client.agents(kind=kind, status="paused"))
            if not agent_ids:
                _check_kind(client, kind)
                return _print_none(f"no agent of kind {kind!r} is paused", options["as_json"])
    return _send_to_owners("resume", agent_ids, **options)


@click.command()
@agents_argument()
@click.option("--kind", metavar="NAME", help="Wake all agents of this kind.")
@change_options
def wake(agent_ids: AgentIds, kind: str | None, **options: Any) -> Exit:
    """Call the step of waiting agents now.

    Use it after a deploy, so that new code reaches them. The wake is stored: an agent without a
    node takes its step when it has one.
    """
    import headwater

    if bool(agent_ids) == (kind is not None):
        raise click.UsageError("pass either ids or --kind")
    what = _names(list(agent_ids)) if kind is None else f"all agents of kind {kind!r}"
    if not confirm(f"wake {what}", yes=options["yes"], dry_run=options["dry_run"]):
        return Exit.OK
    with headwater.connect(load_config(), follow_index=kind is not None) as client:
        woken = client.wake(*agent_ids, kind=kind)
        if kind is not None and not woken:
            _check_kind(client, kind)
        for agent_id in woken:
            audit_request(client, "wake", agent_id, options["reason"])
    if options["as_json"]:
        emit_json([{"agent_id": agent_id} for agent_id in woken])
    else:
        finished = [each for each in agent_ids if each not in woken]
        say(f"woke {counted(len(woken), 'agent')}")
        if finished:
            say(f"already finished: {_names(finished)}")
    return Exit.OK


def _check_kind(client: Client, kind: str) -> None:
    is_known = any(client.agents(kind=kind, limit=1)) or any(
        node.process and kind in node.process.kinds for node in read_processes(client.config)
    )
    if not is_known:
        raise AgentNotFound(f"there is no agent of kind {kind!r}, and no node runs that kind")


def _print_none(text: str, as_json: bool) -> Exit:
    if as_json:
        emit_json([])
    else:
        say(text)
    return Exit.OK


@click.command()
@agents_argument(required=True)
@click.option(
    "--to",
    "target",
    metavar="NODE",
    required=True,
    shell_complete=complete_node_ids,
    help="The node to move them to.",
)
@_send_options
def migrate(agent_ids: AgentIds, target: str, **options: Any) -> Exit:
    """Move agents to another node.

    An agent that the other node refuses stays where it is.
    """
    return _send_to_owners("migrate", agent_ids, {"target": target}, **options)


def _send_to_owners(
    kind: str, agent_ids: AgentIds, arguments: Mapping[str, Any] | None = None, **options: Any
) -> Exit:
    """Send a command to the nodes that run these agents."""
    config, routes = _hosted(agent_ids)
    asleep = [route for route in routes.values() if route.is_asleep]
    unplaced = [agent_id for agent_id, route in routes.items() if not route.node_id]
    asleep += (queued := _queued(config, routes)).values()
    unplaced = [agent_id for agent_id in unplaced if agent_id not in queued]
    if asleep and not (unplaced or options["dry_run"]):
        from headwater.fleet.command_redirects import place_sleepers

        live = [each.process for each in read_processes(config) if each.is_live]
        if lacking := {r.kind for r in asleep}.difference(*(each.kinds for each in live if each)):
            raise HeadwaterError(
                f"no running node has the class {min(lacking)!r}; nothing was done"
            )
        waking = (
            f"wake {_names([route.agent_id for route in asleep])}, to {kind} {_names(list(routes))}"
        )
        options["yes"] = confirm(waking, yes=options["yes"])
        routes |= place_sleepers(config, asleep, options["timeout"].total_seconds())
        unplaced = [r.agent_id for r in routes.values() if r.is_asleep or not r.node_id]
    if unplaced:
        _refuse_programs(config, unplaced, AgentOwned)
        raise HeadwaterError(f"no node has {_names(unplaced)}; see `headwater locate`")
    placement = _placement(routes)
    return _send(config, kind, placement, arguments or {}, routes=routes, follows=True, **options)


def _placement(routes: Mapping[str, Route]) -> Placement:
    placement = defaultdict(list)
    for agent_id, route in routes.items():
        placement[route.node_id].append((agent_id, route.kind))
    return placement


def _queued(config: Config, routes: Mapping[str, Route]) -> dict[str, Route]:
    """The pending ones of limited kinds: any may have been queued since the last heartbeat."""
    from headwater.fleet.routes.status import is_queued

    views = read_processes(config) if any(each.pending for each in routes.values()) else []
    live = [each.process for each in views if each.process and each.is_live]
    return {name: each for name, each in routes.items() if is_queued(each, live, lambda _: True)}


def _call_each(
    action: str, groups: list[list[str]], call: Callable[[Client, str], object], reason: str
) -> list[CommandResult]:
    """Make a call of the client for each agent, a group at a time."""
    import headwater
    from headwater.concurrency.threads import ElasticThreads
    from headwater.fleet.commands import CommandResult

    def result_of(agent_id: str) -> CommandResult:
        error = None
        try:
            call(client, agent_id)
        except (AgentExists, AgentOwned) as problem:
            error = str(problem)
        else:
            audit_request(client, action, agent_id, reason)
        return CommandResult(agent_id=agent_id, node_id="", ok=not error, error=error)

    threads = ElasticThreads(32, "headwater-call")
    with headwater.connect(load_config(), follow_index=sum(map(len, groups)) > 1) as client:
        return [
            result
            for group in groups
            for result in (threads.map if len(group) > 1 else map)(result_of, group)
        ]


def _stored_routes(config: Config, agent_ids: Sequence[str]) -> dict[str, Route | None]:
    from headwater.fleet.command_redirects import own_directory

    with own_directory(config) as directory:
        return dict(zip(agent_ids, directory.routes(agent_ids), strict=True))


def _routes(config: Config, agent_ids: Sequence[str]) -> dict[str, Route]:
    """The routes of those agents that a node ever ran."""
    from headwater.lifecycle.queries.finder import route_by_log

    routes = _stored_routes(config, agent_ids)
    if missing := [agent_id for agent_id, route in routes.items() if route is None]:
        with reading(config) as recovery:
            routes |= {agent_id: route_by_log(recovery, agent_id) for agent_id in missing}
    return {agent_id: route for agent_id, route in routes.items() if route is not None}


def _check_known(
    config: Config, agent_ids: AgentIds, routes: Mapping[str, Route], advice: str = ""
) -> None:
    if unknown := [each for each in agent_ids if each not in routes]:
        _refuse_programs(config, unknown, AgentNotFound)
        raise AgentNotFound(f"no node has ever run {', '.join(map(repr, unknown))}{advice}")


def _hosted(agent_ids: AgentIds) -> tuple[Config, dict[str, Route]]:
    """The settings, and the routes of agents that must all be hosted."""
    try:
        config = fleet_config()
    except NoTopics:
        _refuse_programs(load_config(), agent_ids, AgentNotFound)
        raise
    routes = _routes(config, agent_ids)
    _check_known(config, agent_ids, routes)
    return config, routes


def _refuse_programs(config: Config, agent_ids: Sequence[str], error: type[HeadwaterError]) -> None:
    from headwater.cli.agents.refusals import read_program_refusals

    if refusals := read_program_refusals(config, agent_ids):
        raise error(refusals[min(refusals)])


def _start_anywhere(
    config: Config,
    kinds: dict[str, str],
    nodes: list[ProcessView],
    arguments: Mapping[str, Any],
    routes: Mapping[str, Route],
    **options: Any,
) -> list[CommandResult] | None:
    """Start each agent on the node with the fewest agents, or on the next if that one refuses."""
    from headwater.fleet.commands import CommandClient
    from headwater.fleet.nodes import FleetNode
    from headwater.fleet.routes.placement import placements
    from headwater.log.lifecycle.causes import NO_ROOM, is_cause

    # Without their resources, only the numbers of agents decide.
    able = [replace(FleetNode.of(p, p.read_s), resources=None) for n in nodes if (p := n.process)]
    if unknown := sorted(set(kinds.values()).difference(*(node.kinds for node in able))):
        raise HeadwaterError(
            f"no running node has the class {unknown[0]!r}; see KINDS in `headwater nodes`"
        )
    plans = (
        {node_id: [(agent, kinds[agent]) for agent in some] for node_id, some in by_node.items()}
        for each in placements(kinds, lambda: able, wall_ms())
        if (by_node := each.by_node())
    )
    first = next(plans)
    if not confirm(_describe("start", first), yes=options["yes"], dry_run=options["dry_run"]):
        return None
    results: dict[str, CommandResult] = {}
    deadline_s = time.monotonic() + options["timeout"].total_seconds()
    with contextlib.closing(CommandClient(config, user(config))) as control:
        for plan in chain([first], plans):
            if (left_s := deadline_s - time.monotonic()) <= 0 and results:
                break
            sent = _commands(control, "start", plan, arguments, routes, options["reason"], left_s)
            for each in control.ask(sent, left_s).outcomes:
                for name in [each.agent_id] if each.agent_id else dict(plan[each.node_id]):
                    if each.agent_id or name in kinds:
                        results[name] = replace(each, agent_id=name)
                    if not is_cause(each.cause, NO_ROOM):
                        kinds.pop(name, None)
    return list(results.values())


def _send(
    config: Config,
    kind: str,
    placement: Placement,
    arguments: Mapping[str, Any],
    what: str = "",
    *,
    routes: Mapping[str, Route] | None = None,
    follows: bool = False,
    reason: str,
    timeout: timedelta,
    dry_run: bool,
    yes: bool,
    as_json: bool,
) -> Exit:
    """Send a command to each node for its agents (none: all of them), and print the results.
    ``what`` describes it to the user. It is for the lives that the agents' ``routes`` name, and
    perhaps ``follows`` the agents that move.
    """
    target = f" to node {arguments['target']!r}" if "target" in arguments else ""
    if not confirm(what or _describe(kind, placement, target), yes=yes, dry_run=dry_run):
        return Exit.OK
    seconds, routes = timeout.total_seconds(), routes or {}
    results = _ask(config, kind, placement, arguments, routes, reason, seconds, follows=follows)
    return print_results(results, as_json)


def _ask(
    config: Config,
    kind: str,
    placement: Placement,
    arguments: Mapping[str, Any],
    routes: Mapping[str, Route],
    reason: str,
    seconds: float,
    *,
    follows: bool,
) -> list[CommandResult]:
    from headwater.cli.agents.refusals import read_program_refusals
    from headwater.fleet.command_redirects import follow
    from headwater.fleet.commands import CommandClient

    refusals = cache(partial(read_program_refusals, config))

    def do_programs_own(agent_ids: tuple[str, ...]) -> bool:
        return 0 < len(agent_ids) == len(refusals(agent_ids))

    with contextlib.closing(CommandClient(config, user(config))) as control:
        commands = _commands(control, kind, placement, arguments, routes, reason, seconds)
        if kind != "start" and (queued := _queued(config, routes)):  # the node claims them first
            first = {to: [(name, r.kind) for name, r in queued.items()] for to in placement}
            control.send(*_commands(control, "start", first, {}, routes, reason, seconds))
        control.send(*commands)
        if follows:
            wake = partial(_wake, config)
            results = follow(config, control, commands, routes, seconds, wake, do_programs_own)
        else:
            results = control.wait(commands, seconds).outcomes
    absent = tuple(r.agent_id for r in results if r.agent_id and r.detail.get("absent"))
    reasons = refusals(absent)
    return [replace(r, error=reasons.get(r.agent_id or "", r.error)) for r in results]


def _wake(config: Config, agent_ids: list[str]) -> bool:
    """Wake the agents that sleep, without waiting; whether any of the agents will get a node."""
    from headwater.fleet.command_redirects import place_sleepers
    from headwater.fleet.routes.status import is_queued

    routes = _routes(config, agent_ids).values()
    place_sleepers(config, [r for r in routes if r.is_asleep or is_queued(r, ())], 0.0)
    return any(route.needs_node for route in routes)


def _commands(
    control: CommandClient,
    kind: str,
    placement: Placement,
    arguments: Mapping[str, Any],
    routes: Mapping[str, Route],
    reason: str,
    timeout_s: float,
) -> list[Command]:
    from headwater.fleet.commands import epochs_of
    from headwater.fleet.records import CommandKind

    more = {"epochs": epochs_of(routes.values()), "reason": reason, "expires_in_s": timeout_s}
    sort = CommandKind(kind.upper().replace("-", "_"))
    return [
        command
        for node_id, agents in placement.items()
        for command in control.commands(node_id, sort, list(agents), arguments, **more)
    ]


def _describe(kind: str, placement: Placement, target: str = "") -> str:
    return "; ".join(
        f"{kind} {_names([agent_id for agent_id, _ in agents])} "
        + (f"on node {node_id!r}{target}" if node_id else f"in the queue{target}")
        for node_id, agents in placement.items()
    )


def _names(agent_ids: list[str]) -> str:
    shown = ", ".join(map(repr, agent_ids[:3])) or "all agents"
    return shown if len(agent_ids) <= 3 else f"{shown} and {counted(len(agent_ids) - 3, 'other')}"


def print_results(results: list[CommandResult], as_json: bool) -> Exit:
    """Print the result for each agent, and return the command's exit code."""
    if as_json:
        emit_json(
            [record_json(r, "agent_id node_id ok error epoch version detail") for r in results]
        )
    elif results:
        rows = [
            [
                r.agent_id or "-",
                r.node_id or "-",
                r.epoch or "-",
                r.version if r.epoch or r.version else "-",
                "ok" if r.ok else r.error,
            ]
            for r in results
        ]
        emit_table(["ID", "NODE", "EPOCH", "VERSION", "OUTCOME"], rows, "EPOCH VERSION")
    else:
        say("done; the node has no agents that this applies to")
    if any(not each.answered for each in results):
        return Exit.TIMEOUT
    return Exit.OK if all(each.ok for each in results) else Exit.FAILED


@click.group()
def node() -> None:
    """Run a node, drain it, or send it a command."""


node.add_command(run)
node.add_command(develop)
node.add_command(variables)

_node_argument = click.argument("node_id", metavar="NODE", shell_complete=complete_node_ids)


@node.command()
@_node_argument
@click.option("--stay", is_flag=True, help="Keep the node running, without agents.")
@_send_options
def drain(node_id: str, stay: bool, **options: Any) -> Exit:
    """Move all agents of a node to other nodes, then shut it down."""
    then = "" if stay else ", then shut it down"
    what = f"move all agents of node {node_id!r} to other nodes{then}"
    return _send(fleet_config(), "drain", {node_id: ()}, {"stay": stay}, what, **options)


@node.command()
@_node_argument
@click.argument("kind", metavar="COMMAND", type=click.Choice(_NODE_COMMANDS))
@agents_argument()
@click.option(
    "--argument",
    "arguments",
    metavar="NAME=VALUE",
    multiple=True,
    help="An argument of the command, its value JSON or text; repeat for more.",
)
@_send_options
def command(
    node_id: str, kind: str, agent_ids: AgentIds, arguments: tuple[str, ...], **options: Any
) -> Exit:
    """Send a command to a node, for the given agents or for all of its agents.

    COMMAND is start, stop, pause, resume, restart, migrate (--argument target=NODE), throttle
    (--argument rate=STEPS_PER_SECOND), read-only, read-write, checkpoint, verify or drain.
    """
    parsed = _parse_arguments(arguments)
    placement = {node_id: [(agent_id, "") for agent_id in agent_ids]}
    config = fleet_config()
    if kind == "start":
        routes, lives = _routes_and_lives(config, agent_ids)
        if refused := _refused_starts(
            config, lives, routes, force=bool(parsed.get("force")), is_kept=False
        ):
            reasons = "; ".join(f"{name!r}: {each.error}" for name, each in refused.items())
            raise HeadwaterError(f"no agent was started; {reasons}")
    else:
        routes = _routes(config, agent_ids) if agent_ids else {}
    return _send(config, kind, placement, parsed, routes=routes, **options)


def _parse_arguments(texts: Iterable[str]) -> dict[str, Any]:
    arguments: dict[str, Any] = {}
    for text in texts:
        name, equals, value = text.partition("=")
        if not (name and equals):
            raise click.UsageError(f"{text!r} is not NAME=VALUE")
        try:
            arguments[name] = json.loads(value)
        except RecursionError:
            raise click.UsageError(f"the value of {name} is nested too deeply") from None
        except ValueError:
            arguments[name] = value
    return arguments

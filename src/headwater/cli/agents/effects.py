"""``headwater effects``: lists effects whose outcome is unknown, and decides them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.connection import connected, fleet_config, reading, record_in_audit
from headwater.cli.errors import Exit, NoTopics
from headwater.cli.options import agent_argument, change_options, complete_agent_ids, json_option
from headwater.cli.output import confirm as ask
from headwater.cli.output import emit_columns, emit_json, local_time, record_json, say
from headwater.cli.values import parse_typed
from headwater.concurrency.clock import wall_ms
from headwater.diagnostics.text import counted, suggested
from headwater.errors import AgentNotFound, AgentOwned, Conflict, HeadwaterError, PointNotFound
from headwater.fleet.failures.incidents import read_incidents

if TYPE_CHECKING:
    from headwater.client import Client
    from headwater.producer.effects.ledger import EffectLedger
    from headwater.producer.sessions.session import Session
    from headwater.state.model import Document
    from headwater.state.runtime.ledger import RecordedEffect


@click.group(invoke_without_command=True)
@click.option(
    "--agent",
    "agent_ids",
    metavar="ID",
    multiple=True,
    shell_complete=complete_agent_ids,
    help="Only this agent; repeat for more.",
)
@click.option("--all", "all_", is_flag=True, help="List finished effects too.")
@json_option
@click.pass_context
def effects(ctx: click.Context, /, agent_ids: tuple[str, ...], all_: bool, as_json: bool) -> Exit:
    """List effects whose outcome is unknown.

    STATUS is UNKNOWN (the call may have been made, or not: a person or the agent's code decides),
    STARTED (the agent's owner may be making the call, or a function will repeat it), FINISHED, or
    REFUSED (a function's call raised an error of its raises=).
    """
    if ctx.invoked_subcommand is not None:
        return Exit.OK
    from headwater.fleet.failures.unknown_effects import UNKNOWN, effect_status
    from headwater.log.lifecycle.timeline import is_call
    from headwater.recovery import Failed
    from headwater.recovery.bulk import recover_many
    from headwater.state.runtime.ledger import divergence_of

    found, code = [], Exit.OK
    with reading() as recovery:
        for each in recover_many(recovery, agent_ids or None):
            if isinstance(each, Failed):
                say(each.error)
                code = Exit.FAILED
                continue
            found += [
                (each.agent_id, effect, effect_status(effect, each.head))
                for effect in _effects_of(each.agent.document, finished=all_)
                if is_call(effect)
            ]
    if as_json:
        emit_json([_to_json(*each) for each in found])
    elif found:
        emit_columns("AGENT KEY EFFECT STATUS BEGAN TOKEN", (_cells(*each) for each in found))
        for agent_id, effect, _ in found:
            if effect.unused:
                say(f"{agent_id}: {divergence_of(effect)}")
        if any(status == UNKNOWN for _, _, status in found):
            say("UNKNOWN: find out, then `headwater effects confirm` or `withdraw` ID KEY")
    else:
        say("no effects" if all_ else "no undecided effects; --all lists finished ones too")
    return code


def _effects_of(document: Document, *, finished: bool = True) -> list[RecordedEffect]:
    """The ledger's effects, and the starts of a function that has not ended."""
    from headwater.state.runtime.ledger import recorded_effects
    from headwater.state.runtime.lifecycle import outcome_of
    from headwater.state.runtime.started_calls import starts_of

    contexts = document["tool_contexts"]
    starts = starts_of(contexts, document["step"]) if outcome_of(document) is None else []
    return [*recorded_effects(contexts, finished=finished), *starts]


def _to_json(agent_id: str, effect: RecordedEffect, status: str) -> dict[str, Any]:
    from headwater.state.runtime.journal import is_refusal
    from headwater.state.tagged import to_tagged

    return {
        "agent_id": agent_id,
        **record_json(effect, "key name"),
        "status": status,
        **record_json(effect, "epoch version began_at ended_at lost"),
        "result": to_tagged(effect.result),
        "refusal": effect.result.get("text") if is_refusal(effect.result) else None,
        "unused": [key for key, _ in effect.unused],
    }


def _cells(agent_id: str, effect: RecordedEffect, status: str) -> dict[str, object]:
    from headwater.state.runtime.journal import is_refusal

    return {
        "AGENT": agent_id,
        "KEY": effect.key,
        "EFFECT": effect.name,
        "STATUS": "REFUSED" if is_refusal(effect.result) else status,
        "BEGAN": local_time(effect.began_at),
        "TOKEN": f"{effect.epoch}.{effect.version}",
    }


_key_argument = click.argument("key", metavar="KEY")


@effects.command()
@agent_argument()
@_key_argument
@click.option(
    "--result", default="null", metavar="JSON", help="What the call returned, for the agent."
)
@change_options
def confirm(agent_id: str, key: str, result: str, **options: Any) -> None:
    """Record that an effect took place.

    It is not repeated: the agent continues with the result that you pass. The agent must not
    be running. A paused one is stopped, so start it afterwards.
    """
    value = parse_typed(result, "--result")
    _decide(agent_id, key, "confirm", lambda ledger: ledger.confirm(key, value), **options)


@effects.command()
@agent_argument()
@_key_argument
@change_options
def withdraw(agent_id: str, key: str, **options: Any) -> None:
    """Record that an effect did not take place, or was undone.

    The agent makes the call if it reaches it again, and a function no longer has to reach it. The
    agent must not be running. A paused one is stopped, so start it afterwards.
    """
    _decide(agent_id, key, "withdraw", lambda ledger: ledger.withdraw(key), **options)


@effects.command()
@change_options
def allow(dry_run: bool, yes: bool, reason: str, as_json: bool) -> Exit:
    """Let agents make new effects after restore-cluster or a partial rebuild.

    First confirm the effects that were made after the backup. This withdraws the others that the
    restore has made unknown, and starts their agents. You can run it again.
    """
    from headwater.kafka.topics.restore_mark import write_mark

    what = "allow new effects; any that were made after the backup, and not confirmed, are repeated"
    continued, code = [], Exit.OK
    with connected() as client:
        if ask(what, yes=yes, dry_run=dry_run):
            write_mark(client.config, 0)
            record_in_audit(
                client.config, "effect.allow", "cluster", what, reason, {}, is_connected=True
            )
            for agent_id in _stopped_by_restore(client):
                try:
                    if _continue(client, agent_id):
                        continued.append(agent_id)
                except HeadwaterError as error:
                    say(f"{agent_id}: {error}")
                    code = Exit.FAILED
    if as_json:
        emit_json({"continued": continued, "dry_run": dry_run})
    elif not dry_run:
        say(f"done; {counted(len(continued), 'stopped agent')} can continue")
    return code


def _stopped_by_restore(client: Client) -> list[str]:
    from headwater.recovery import Failed
    from headwater.recovery.bulk import recover_many

    found = (each for each in recover_many(client._recovery, None) if not isinstance(each, Failed))
    return [
        each.agent_id
        for each in found
        if any(e.follows_restore for e in _effects_of(each.agent.document, finished=False))
    ]


def _continue(client: Client, agent_id: str) -> bool:
    """Returns False if the agent has other unknown effects."""
    from headwater.fleet.failures.unknown_effects import is_stopped_for_effects

    with _owned(client, agent_id) as session:
        for each in session.effect.pending():
            if each.follows_restore:
                session.effect.withdraw(each.key)
        is_decided = not session.effect.pending()
    if is_decided:
        _close_reports(agent_id)
        with suppress(AgentNotFound):  # no node runs it
            if is_stopped_for_effects(route := client.locate(agent_id)):
                client.start(agent_id, kind=route.kind)
    return is_decided


def _decide(
    agent_id: str,
    key: str,
    verb: str,
    decide: Callable[[EffectLedger], None],
    *,
    dry_run: bool,
    yes: bool,
    reason: str,
    as_json: bool,
) -> None:
    with connected() as client:
        document = client.recover(agent_id, upgrade=False).agent.document
        if (effect := _find(document, key)) is None:
            raise PointNotFound(
                f"agent {agent_id!r} has no effect {key!r} whose outcome is unknown"
            )
        began = local_time(effect.began_at)
        what = f"{verb} effect {key!r} of agent {agent_id!r} ({effect.name}, begun {began})"
        if effect.finished:
            what += ", which is recorded as made"
        left: int | None = None
        if ask(what, yes=yes, dry_run=dry_run):
            if _is_paused(client, agent_id):  # so that its node releases it
                client.stop(agent_id, reason=f"to {verb} effect {key!r}")
            with _owned(client, agent_id) as session:
                now = _find(session._document, key)
                if now is None or (now.token, now.ended_at) != (effect.token, effect.ended_at):
                    raise Conflict(
                        f"effect {key!r} of agent {agent_id!r} has changed in the meantime; see "
                        f"{suggested('effects', agent=agent_id)}"
                    )
                decide(session.effect)
                left = len(session.effect.pending())
            detail = {"key": key, "epoch": effect.epoch, "version": effect.version}
            action, component = f"effect.{verb}", f"agent:{agent_id}"
            record_in_audit(
                client.config, action, component, what, reason, detail, is_connected=True
            )
    if left == 0:
        _close_reports(agent_id)
    if as_json:
        emit_json({"agent_id": agent_id, "key": key, "undecided": left, "dry_run": dry_run})
    elif left:
        say(f"done; {left} effects of the agent are still undecided")
    elif left == 0:
        say(f"done; {suggested('start', agent_id)} starts the agent if it is stopped")


def _find(document: Document, key: str) -> RecordedEffect | None:
    return next((e for e in _effects_of(document) if e.key == key and e.decidable), None)


def _is_paused(client: Client, agent_id: str) -> bool:
    try:
        return client.status(agent_id) == "paused"
    except AgentNotFound:  # it was never started
        return False


@contextmanager
def _owned(client: Client, agent_id: str) -> Iterator[Session]:
    """Own an agent, and leave its session and request unchanged."""
    document = client.recover(agent_id, upgrade=False).agent.document
    ids = {"session": document["session_id"], "request": document["request_id"]}
    try:
        with client.agent(agent_id, claim="refuse", **ids) as session:
            yield session
    except AgentOwned as error:
        advice = f"end its session, or run {suggested('stop', agent_id)}, then try again"
        advice += "; if the process has died, wait until its lease has expired"
        raise AgentOwned(f"{error}; {advice}", error.epoch) from error


def _close_reports(agent_id: str) -> None:
    """End the failures that asked a person to decide the agent's effects."""
    import msgspec

    from headwater.fleet.clients import FleetProducer
    from headwater.fleet.components import effects_component

    try:
        config = fleet_config()
    except NoTopics:
        return  # no node has reported any
    component, sender = effects_component(agent_id), FleetProducer(config)
    try:
        for each in read_incidents(config):
            failure = each.failure
            if failure is not None and failure.component == component and not failure.resolved:
                over = msgspec.structs.replace(failure, resolved=True, resolved_at=wall_ms())
                sender.put("recovery", over.failure_id, over, by=component)
    finally:
        sender.close()

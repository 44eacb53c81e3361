"""``headwater send``, ``inbox`` and ``redeliver``: messages to agents."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Any

import click

from headwater.cli.agents.results import label_option
from headwater.cli.connection import audit_request, connected, load_config, reading
from headwater.cli.options import agent_argument, agents_argument, change_options, json_option
from headwater.cli.output import (
    confirm,
    counted,
    emit_columns,
    emit_json,
    local_time,
    record_json,
    require_yes,
    say,
)
from headwater.cli.values import parse_task, parse_value, read_input, tagged_option
from headwater.errors import (
    AgentCancelled,
    AgentNotFound,
    TerminalError,
    UndecodableRecord,
    Unprovable,
)

if TYPE_CHECKING:
    from headwater.client import Client
    from headwater.state.runtime.inbox import Message

_SHOWN = 60


@click.command()
@agent_argument()
@click.argument("payload", metavar="PAYLOAD")
@click.option("--topic", default="", metavar="NAME", help="The message's name.")
@click.option("--key", metavar="KEY", help="Makes it safe to repeat the same message.")
@click.option("--text", is_flag=True, help="Send PAYLOAD as text, even if it looks like JSON.")
@click.option(
    "--start", metavar="KIND", help="Start the agent as this kind, or reopen it if it has finished."
)
@click.option("--task", metavar="TASK", help="JSON or plain text: the task of a first start.")
@label_option("A label for a first start. Repeat for more.")
@tagged_option
@json_option
def send(
    agent_id: str, payload: str, text: bool, task: str | None, as_json: bool, **options: Any
) -> None:
    """Send a message to an agent.

    PAYLOAD is JSON or plain text; - reads it from standard input. On a terminal, it shows an open
    question that has the message's name, and answers by its id.
    """
    tagged = options.pop("tagged")
    if payload == "-":
        payload = read_input(load_config().max_message_bytes)
    value = (
        payload if text else parse_value(payload, "PAYLOAD", tagged=tagged, for_text="pass --text")
    )
    options["labels"] = options["labels"] or None
    if task is not None:
        options["task"] = parse_task(task, tagged)
    if options["start"] is None and (task is not None or options["labels"]):
        raise click.UsageError("--task and --label need --start")
    with connected() as client:
        # A repetition with --key must have the same topic, also once the question is closed.
        if sys.stdin.isatty() and options["key"] is None and options["start"] is None:
            options["topic"] = _question_id(client, agent_id, options["topic"]) or options["topic"]
        message_id = client.send(agent_id, value, **options)
    if as_json:
        emit_json({"agent_id": agent_id, "id": message_id})
    else:
        say(f"{agent_id}: message {message_id} is stored")


def _question_id(client: Client, agent_id: str, topic: str) -> str | None:
    """Show the open question of this name. Unless it is the first one, the person may have meant
    an earlier question, and has to confirm.
    """
    from headwater.log.messages.answers import named_question
    from headwater.state.ids import check_not_own
    from headwater.state.runtime.asked_questions import AskedNames
    from headwater.state.values.previews import preview

    try:
        document = client._recovery.recover_or_empty(check_not_own(agent_id)).agent.document
    except UndecodableRecord, Unprovable:  # it gets its messages after its repair
        return None
    if (question := named_question(document, topic)) is None:
        return None
    say(f"{agent_id} asks: {preview(question['value'])}")
    if not AskedNames(document).answers(topic, question["id"]):
        require_yes("It has asked before. Is your answer for this question?")
    return str(question["id"])


@click.command()
@agent_argument()
@json_option
def inbox(agent_id: str, as_json: bool) -> None:
    """List an agent's unread messages."""
    from headwater.log.records import check_agent_id
    from headwater.recovery.followers.inboxes import unread_messages

    with reading() as recovery:
        messages = unread_messages(recovery, check_agent_id(agent_id))
    if as_json:
        emit_json([_to_json(each) for each in messages])
    elif messages:
        emit_columns("ID TOPIC SENT STATUS ATTEMPTS PAYLOAD", map(_cells, messages))
    else:
        say("no unread messages")


@click.command()
@agents_argument()
@click.option("--all", "of_all", is_flag=True, help="Of all agents with the alert MessageSetAside.")
@click.option(
    "--message",
    "message_ids",
    type=int,
    metavar="ID",
    multiple=True,
    help="Only this message of one agent; repeat for more.",
)
@change_options
def redeliver(
    agent_ids: tuple[str, ...], of_all: bool, message_ids: tuple[int, ...], **options: Any
) -> None:
    """Deliver messages again that were set aside.

    Each gets one more attempt, ends a wait for its name, and reopens an agent that has finished.
    Running this twice does no harm.
    """
    if bool(agent_ids) == of_all:
        raise click.UsageError("pass either ids or --all")
    if message_ids and len(agent_ids) != 1:
        raise click.UsageError("--message needs exactly one agent")
    delivered: dict[str, list[int]] = {}
    missing: AgentNotFound | None = None
    cancelled: list[str] = []
    with connected() as client:
        names = client._directory.set_aside() if of_all else list(dict.fromkeys(agent_ids))
        what = f"redeliver what is set aside for {counted(len(names), 'agent')}"
        if names and not confirm(what, yes=options["yes"], dry_run=options["dry_run"]):
            return
        if message_ids and (unknown := set(message_ids) - {m.id for m in client.inbox(names[0])}):
            missing = AgentNotFound(f"agent {names[0]!r} has no unread message {min(unknown)}")
        for name in names:
            try:
                delivered[name] = client.redeliver(name, *message_ids)
            except AgentNotFound as error:
                missing = None if of_all else error
            except AgentCancelled:
                cancelled.append(name)
            if delivered.get(name):
                audit_request(client, "redelivery", name, options["reason"])
    _print_redelivered(delivered, options["as_json"])
    found_any = any((*delivered.values(), missing, cancelled))
    if not found_any and not options["as_json"]:
        say("no such message is set aside" if message_ids else "no message is set aside")
    if cancelled:
        raise _not_redelivered(cancelled)
    if missing is not None:
        raise missing


def _not_redelivered(cancelled: list[str]) -> TerminalError:
    listed = ", ".join(map(repr, cancelled))
    return TerminalError(
        f"not redelivered, since a cancelled agent never runs again: {listed}. "
        "To end its alert, read `headwater inbox ID`, and then run `headwater delete ID`"
    )


def _print_redelivered(delivered: dict[str, list[int]], as_json: bool) -> None:
    rows = [(name, each) for name, ids in delivered.items() for each in ids]
    if as_json:
        emit_json([{"agent_id": name, "id": each} for name, each in rows])
    else:
        for name, each in rows:
            say(f"{name}: message {each} is delivered again")


def _to_json(message: Message) -> dict[str, Any]:
    from headwater.state.tagged import to_tagged

    fields = record_json(message, "id topic key sender sent_at attempts set_aside")
    return {**fields, "payload": to_tagged(message.payload)}


def _cells(message: Message) -> dict[str, object]:
    payload = json.dumps(_to_json(message)["payload"], ensure_ascii=False)
    return {
        "ID": str(message.id),
        "TOPIC": message.topic,
        "SENT": local_time(round(message.sent_at.timestamp() * 1000)),
        "STATUS": "SET ASIDE" if message.set_aside else "UNREAD",
        "ATTEMPTS": message.attempts,
        "PAYLOAD": payload if len(payload) <= _SHOWN else f"{payload[: _SHOWN - 3]}...",
    }

"""A web worker's request: open a 50 KB agent, read it, append 1 KB, and close it. Two processes
take turns, so each finds the other's change. The peer does that to a JSONB row in PostgreSQL.
"""

from __future__ import annotations

import multiprocessing
import os
import re
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib.metadata import version
from multiprocessing.connection import Connection
from typing import Any
from unittest.mock import patch

import psycopg
from psycopg.types.json import Jsonb

import headwater
from benchmarks.cluster import cluster, config_of, fresh_config, settings_of
from benchmarks.compaction import compacting
from benchmarks.load import Texts
from benchmarks.measure import latencies_ms
from benchmarks.report import Report, Target, say
from headwater.kafka import clients
from tests.support.postgres import postgres

ROUNDS = 3
PARTITIONS = 4
MESSAGE_BYTES = 1000
FIRST_MESSAGES, REQUESTS = 40, 20
"""Of each conversation, which so has 50 KB on average."""
TARGETS = {
    "vs_postgres": Target(at_most=1.5),
    "round_trips": Target(at_most=4),
    "new_connections": Target(at_most=0),
}
# Neither server syncs; both hand a write to the operating system before they acknowledge it.
_POSTGRES = {"shared_buffers": "256MB", "default_toast_compression": "lz4"}
_SIDES = ("headwater", "headwater_claimed", "postgres", "postgres_rewrite")
_SENT = re.compile(rb"Sent (\w+)Request")

Answer = tuple[float, Counter[bytes]]
"""The seconds that a request took, and what its process sent to brokers meanwhile."""


def run(*, quick: bool) -> Report:
    """The sides alternate conversation by conversation. The first round warms up."""
    conversations = 10 if quick else 50
    report = Report(
        name="request",
        question="what does a web worker pay to open, read, change and close an agent?",
        quick=quick,
        targets=TARGETS,
        setup={"conversations": conversations, "requests_each": REQUESTS, "state_kb": 50},
        peer_versions={"psycopg": version("psycopg")},
    )
    with cluster() as kafka, postgres(**_POSTGRES) as url:
        config, texts = fresh_config(kafka, PARTITIONS, "request"), Texts(1)
        with (
            headwater.connect(config) as hw,
            psycopg.connect(url, autocommit=True) as db,
            compacting(config) as positions,
        ):
            db.execute("CREATE TABLE agents (id text PRIMARY KEY, state jsonb)")

            def prepared(label: object, sides: Sequence[str]) -> list[tuple[str, str]]:
                made = [(s, f"{s}-{label}-{n}") for n in range(conversations) for s in sides]
                for side, name in made:
                    messages = [_message(texts) for _ in range(FIRST_MESSAGES)]
                    _create(db if side.startswith("postgres") else hw, name, messages)
                positions.wait()
                return made

            with _workers(settings_of(config), url, counting=False) as workers:
                _converse(workers, prepared("warm-up", _SIDES))
                for number in range(1, ROUNDS + 1):
                    say(f"round {number}")
                    _add_times(report, _converse(workers, prepared(number, _SIDES)))
            with _workers(settings_of(config), url, counting=True) as workers:
                say("counting requests")
                _converse(workers, prepared("connect", _SIDES[:1]))
                _add_counts(report, _converse(workers, prepared("count", _SIDES[:1]))["headwater"])
    return report


def _message(texts: Texts) -> dict[str, str]:
    return {"role": "user", "content": texts.take(MESSAGE_BYTES)}


def _create(store: headwater.Client | psycopg.Connection, name: str, messages: list[Any]) -> None:
    if isinstance(store, psycopg.Connection):
        store.execute("INSERT INTO agents VALUES (%s, %s)", (name, Jsonb({"messages": messages})))
        return
    # With a claim, so that this process follows no partition while others are measured.
    with store.agent(name) as agent, agent.change() as state:
        state.messages = messages


def _converse(
    workers: Sequence[Connection], conversations: Sequence[tuple[str, str]]
) -> dict[str, list[Answer]]:
    answers: dict[str, list[Answer]] = {}
    for side, name in conversations:
        for number in range(REQUESTS):
            worker = workers[number % 2]
            worker.send((side, name))
            found, answer = worker.recv()
            if found != FIRST_MESSAGES + number:
                raise RuntimeError(f"request {number} of {name} found {found} messages")
            answers.setdefault(side, []).append(answer)
    return answers


def _first(answers: Sequence[Answer]) -> list[Answer]:
    """Each process's first request of a conversation, which it does not have in memory."""
    return [each for number, each in enumerate(answers) if number % REQUESTS < 2]


def _add_times(report: Report, answers: dict[str, list[Answer]]) -> None:
    median_ms = {}
    for side, found in (answers | {"headwater_cold": _first(answers["headwater"])}).items():
        figures = latencies_ms([seconds for seconds, _ in found])
        report.add_side(side, figures)
        median_ms[side] = figures["p50_ms"]
    peer_ms = min(median_ms["postgres"], median_ms["postgres_rewrite"])
    report.add(
        vs_postgres=median_ms["headwater"] / peer_ms,
        cold_vs_postgres=median_ms["headwater_cold"] / peer_ms,
        claimed_vs_postgres=median_ms["headwater_claimed"] / peer_ms,
        request_ms=median_ms["headwater"],
        postgres_ms=peer_ms,
    )


def _add_counts(report: Report, answers: Sequence[Answer]) -> None:
    for prefix, some in (("", answers), ("cold_", _first(answers))):
        report.add(**{f"{prefix}round_trips": sum(sent.total() for _, sent in some) / len(some)})
    # Each connection begins with this request.
    report.add(new_connections=sum(sent[b"ApiVersion"] for _, sent in answers) / len(answers))


@contextmanager
def _workers(settings: dict[str, Any], url: str, *, counting: bool) -> Iterator[list[Connection]]:
    context, pipes = multiprocessing.get_context("spawn"), []
    with ExitStack() as stack:
        for number in range(2):
            ours, theirs = context.Pipe()
            arguments = theirs, settings | {"node_id": f"worker-{number}"}, url, counting
            process = context.Process(target=_serve, args=arguments, daemon=True)
            process.start()
            theirs.close()
            stack.callback(process.join, 30)
            pipes.append(stack.enter_context(ours))
        yield pipes


def _serve(pipe: Connection, settings: dict[str, Any], url: str, counting: bool) -> None:
    """A worker. With ``counting``, librdkafka writes a line for each request that it sends."""
    texts = Texts(2)
    with ExitStack() as stack:
        written = stack.enter_context(tempfile.NamedTemporaryFile())
        lines = stack.enter_context(os.fdopen(os.open(written.name, os.O_RDONLY), "rb"))
        if counting:
            os.dup2(written.fileno(), 2)
            stack.enter_context(patch.object(clients, "_create", _logging_client))
        hw = stack.enter_context(headwater.connect(config_of(settings)))
        db = stack.enter_context(psycopg.connect(url, prepare_threshold=0))
        while True:
            try:
                side, name = pipe.recv()
            except EOFError:
                return
            message = _message(texts)
            lines.read()
            began_s = time.perf_counter()
            if side.startswith("postgres"):
                found = _in_postgres(db, name, message, rewrite=side == "postgres_rewrite")
            else:
                found = _in_headwater(hw, name, message, None if side == "headwater" else "wait")
            took_s = time.perf_counter() - began_s
            pipe.send((found, (took_s, Counter(_SENT.findall(lines.read())))))


def _logging_client(kind: Any, properties: dict[str, Any], logger: object = None) -> Any:
    return kind(properties | {"debug": "protocol"})


def _in_headwater(hw: headwater.Client, name: str, message: object, claim: Any) -> int:
    with hw.agent(name, claim=claim) as agent:
        messages = agent.copy().messages
        with agent.change() as state:
            state.messages.append(message)
    return len(messages)


def _in_postgres(db: psycopg.Connection, name: str, message: object, *, rewrite: bool) -> int:
    ((state,),) = db.execute("SELECT state FROM agents WHERE id = %s FOR UPDATE", (name,))
    if rewrite:
        whole = Jsonb({"messages": [*state["messages"], message]})
        db.execute("UPDATE agents SET state = %s WHERE id = %s", (whole, name))
    else:
        db.execute(
            "UPDATE agents SET state = jsonb_insert(state, '{messages,-1}', %s, true) "
            "WHERE id = %s",
            (Jsonb(message), name),
        )
    db.commit()
    return len(state["messages"])

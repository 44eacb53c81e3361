"""DBOS in the benchmark ``year``. A conversation is a workflow with one step and two attributes."""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psutil
import psycopg
from dbos import DBOS, SetWorkflowAttributes, SetWorkflowID

_WORKFLOWS = 36
_TABLES = ("workflow_status", "workflow_input", "workflow_output", "operation_outputs")
_COPY = """
INSERT INTO dbos.{} SELECT copy.*
FROM dbos.{} AS model, generate_series(%s::int, %s::int - 1) AS n, jsonb_populate_record(
    model, jsonb_build_object(
        'workflow_uuid', md5(n::text)::uuid,
        'attributes', jsonb_build_object('user_id', 'user-' || n / 5, 'tenant', 't-' || n %% 50)
    )
) AS copy
WHERE model.workflow_uuid = 'model'
"""


@DBOS.step()
def _answer(question: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": question}, {"role": "assistant", "content": "Hello."}]


@DBOS.workflow()
def _chat(question: str) -> str:
    _answer(question)
    return "ok"


def _converse() -> float:
    began_s = time.perf_counter()
    with SetWorkflowAttributes({"user_id": "new", "tenant": "new"}):
        _chat("Where is my order?")
    return (time.perf_counter() - began_s) * 1000


@contextmanager
def _launched(url: str) -> Iterator[None]:
    DBOS(config={"name": "bench", "system_database_url": url, "enable_otlp": False})
    DBOS.launch()
    try:
        yield
    finally:
        DBOS.destroy()


def grow(params: dict[str, Any]) -> dict[str, Any]:
    """Copy the rows of one real workflow, for the numbers from ``start`` to before ``size``."""
    with _launched(params["url"]), SetWorkflowID("model"):
        _converse()
    with psycopg.connect(params["url"], autocommit=True) as connection:
        for table in _TABLES:
            copy = psycopg.sql.SQL(_COPY).format(*[psycopg.sql.Identifier(table)] * 2)
            connection.execute(copy, (params["start"], params["size"]))
        connection.execute("VACUUM ANALYZE")
        ((size_bytes,),) = connection.execute("SELECT pg_database_size(current_database())")
    return {"disk_bytes": size_bytes / params["size"]}


def work(params: dict[str, Any]) -> dict[str, Any]:
    """A new process lists one user's workflows, and runs new ones. Times are wall time, since the
    server does a part of the work.
    """
    with _launched(params["url"]):
        began_s = time.perf_counter()
        found = DBOS.list_workflows(attributes={"user_id": f"user-{params['size'] // 10}"})
        listing_ms, ready_cpu_s = (time.perf_counter() - began_s) * 1000, time.process_time()
        if [each.output for each in found] != ["ok"] * 5:
            raise RuntimeError(f"DBOS does not read the copied workflows: {found}")
        return {
            "new_workflow_ms": statistics.median(_converse() for _ in range(_WORKFLOWS)),
            "listing_ms": listing_ms,
            "ready_cpu_s": ready_cpu_s,
            "rss_mb": psutil.Process().memory_info().rss / 1e6,
        }

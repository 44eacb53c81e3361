"""The Kafka in memory answers as a real one does."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest

from headwater.local import LocalKafka
from tests.simulation.conformance.questions import ALL, SETTINGS, ask

pytestmark = [pytest.mark.kafka, pytest.mark.alone, pytest.mark.long]

ASKED_AT_ONCE = 6


@pytest.fixture(scope="module")
def names(request: pytest.FixtureRequest) -> list[str]:
    """The questions of this run."""
    calls = [getattr(item, "callspec", None) for item in request.session.items]
    chosen = {call.params.get("question") for call in calls if call is not None}
    return [name for name in ALL if name in chosen]


@pytest.fixture(scope="module")
def simulated(names: list[str]) -> Iterator[Callable[[], dict[str, list[Any]]]]:
    """Answers of the Kafka in memory, by several seeds."""
    command = [sys.executable, "-m", "tests.simulation.conformance", *names]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        found: dict[str, list[Any]] = {}

        def answers() -> dict[str, list[Any]]:
            if not found:
                found.update(json.loads(process.communicate()[0]))
            return found

        yield answers


@pytest.fixture(scope="module")
def answers(names: list[str], simulated: object) -> Iterator[dict[str, Future[Any]]]:
    """What one broker answers to questions that are asked side by side."""
    with LocalKafka(properties=SETTINGS) as kafka, ThreadPoolExecutor(ASKED_AT_ONCE) as pool:
        servers = kafka.bootstrap_servers
        yield {name: pool.submit(ask, name, servers) for name in names}


@pytest.mark.parametrize("question", ALL)
def test_the_answer_is_that_of_a_broker(
    question: str, answers: dict[str, Future[Any]], simulated: Callable[[], dict[str, list[Any]]]
) -> None:
    found = simulated()[question]
    assert found == [answers[question].result()] * len(found)

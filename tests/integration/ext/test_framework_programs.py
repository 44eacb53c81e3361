"""Whole programs on OpenAI Agents and Pydantic AI: the examples, and a kill in a tool call."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from examples.mock_server import mock_server, pay_invoices

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(240)]

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.fixture
def requests():
    return []


@pytest.fixture
def python(config, hw, requests, tmp_path):
    def reply(messages):
        requests.append(messages)
        return pay_invoices(messages)

    with mock_server(reply) as variables:
        variables["HEADWATER_BOOTSTRAP_SERVERS"] = config.bootstrap_servers
        variables["HEADWATER_PREFIX"] = config.prefix
        options = {"env": os.environ | variables, "cwd": tmp_path, "stdout": subprocess.PIPE}
        yield lambda *a: subprocess.run([sys.executable, *a], text=True, check=False, **options)


@pytest.mark.parametrize(
    ("name", "output"),
    [
        ("openai_agents_session", "2 invoices are paid.\n" * 2),
        ("pydantic_ai_agent", "3 invoices are paid.\n" * 2 + "Payments: 17 18 19\n"),
    ],
    ids=["openai_agents", "pydantic_ai"],
)
@pytest.mark.long
def test_the_example(python, requests, name, output):
    done = python(EXAMPLES / f"{name}.py")
    assert (done.returncode, done.stdout, len(requests)) == (0, output, 3)


@pytest.mark.long
@pytest.mark.parametrize(("framework", "asked"), [("pydantic_ai", 4), ("openai_agents", 5)])
def test_a_run_that_is_killed_in_a_tool_continues(python, requests, tmp_path, framework, asked):
    calls = tmp_path / "calls"
    calls.touch()
    command = "-m", "tests.support.framework_clerk", framework, calls
    assert python(*command).returncode == -signal.SIGKILL
    assert python(*command).stdout == "3 invoices are paid.\n"
    assert (calls.read_text(), len(requests)) == ("1223", asked)

"""The example agent, with the official SDK, killed and suspended on a real broker."""

import json
import os
import random
import signal
import subprocess
import sys
import time
from datetime import timedelta

import pytest
from openai.types.chat import ChatCompletionMessage

import headwater
from examples.mock_server import mock_server, pay_invoices
from headwater.state.runtime.ledger import LEDGER
from tests.support.clusters import fresh_config
from tests.support.processes import ROOT, environment
from tests.support.tool_agent import EXAMPLE

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(180)]

LEASE_S = 1.5
# All on the event loop. The example's bank takes no fencing token, so a process must not be
# suspended between the last check of its lease and the payment.
PLACES = ("effect.intended", "effect.called", "effect.recorded")


@pytest.fixture(scope="module")
def launch():
    command = [sys.executable, "-m", "tests.support.tool_agent"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=ROOT, start_new_session=True, **pipes) as parent:

        def ask(task):
            print(json.dumps(task), file=parent.stdin, flush=True)
            return tuple(map(int, parent.stdout.readline().split()))

        yield ask
        os.killpg(parent.pid, signal.SIGKILL)


def run_example(launch, kafka, directory, faults):
    """One process for each fault, then one without; the transcript and the payments."""
    config = fresh_config(kafka).with_(partitions=1, lease=timedelta(seconds=LEASE_S))
    asked, suspended, recorded = [], [], set()

    def reply(messages):
        asked.append(sum(message["role"] == "assistant" for message in messages))
        return pay_invoices(messages)

    with headwater.connect(config, types=[ChatCompletionMessage]) as hw, mock_server(reply) as mock:
        for number, fault in enumerate([*faults, None]):
            env = {**environment(config, f"process-{number}"), **mock}
            pid, code = launch({"directory": str(directory), "env": env, "fault": fault})
            assert code == (-signal.Signals[fault[0]] if fault else 0), fault
            if fault and number == len(faults) - 1:  # it continues itself, after its lease
                time.sleep(LEASE_S + 0.2)
                assert launch(pid) == (pid, 0)
            elif code == -signal.SIGSTOP:
                suspended.append(pid)
            assert len(set(asked)) == len(asked) and not recorded & set(asked), fault
            asked.clear()
            state = hw.get("payer", level="strong").state
            ledger = state.tool_contexts.get(LEDGER, {})
            recorded = set(range(state.step + (f"model@{state.step}" in ledger)))
        assert [launch(pid)[1] for pid in suspended] == [1] * len(suspended)  # fenced
        assert asked == []
        messages = hw.get("payer", level="strong").state.messages
    return messages, sorted((directory / "payments.txt").read_text().splitlines())


@pytest.fixture(scope="module")
def undisturbed(launch, headwater_kafka, tmp_path_factory):
    return run_example(launch, headwater_kafka, tmp_path_factory.mktemp("calm"), [])


def test_the_example_pays_each_invoice(undisturbed):
    messages, payments = undisturbed
    assert [line.split()[1] for line in payments] == ["17", "18", "19", "20", "21"]
    assert type(messages[-1]) is ChatCompletionMessage
    assert messages[-1].content == "5 invoices are paid."
    assert len(EXAMPLE.read_text().splitlines()) < 80


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 9))]
)
@pytest.mark.long
def test_kills_and_suspensions_change_nothing(launch, headwater_kafka, tmp_path, undisturbed, seed):
    rng = random.Random(seed)
    faults = [
        ("SIGKILL", "effect.called", rng.randint(2, 3)),  # paid, and not recorded
        *((name, rng.choice(PLACES), rng.randint(1, 2)) for name in ("SIGSTOP", "SIGKILL")),
        ("SIGSTOP", rng.choice(PLACES), 1),
    ]
    assert run_example(launch, headwater_kafka, tmp_path, faults) == undisturbed


@pytest.mark.long
def test_the_example_runs_with_one_command(tmp_path):
    named = ("OPENAI_", "HEADWATER_BOOTSTRAP")
    env = {name: value for name, value in os.environ.items() if not name.startswith(named)}
    printed = subprocess.check_output([sys.executable, EXAMPLE], cwd=tmp_path, env=env, text=True)
    assert printed == "5 invoices are paid.\n"

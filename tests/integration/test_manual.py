"""The code of the README, the tutorial and the guide to replay, run as a reader would."""

import os
import re
import runpy
import sys
from pathlib import Path

import pytest

import headwater
from headwater.testing import crash_at_every_point
from tests.support.clusters import fresh_config, ours
from tests.support.processes import ROOT, Program, environment, programs

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(240)]


def blocks(page, language):
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


@pytest.fixture
def terminal(headwater_kafka, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    config = fresh_config(headwater_kafka).with_(profile="default", heartbeat=None, lease=None)
    with programs(config, tmp_path) as started:
        yield started


def follow(page, terminal, variables=None):
    """Save the page's files, run its commands in one shell, and find the output that it shows."""
    for code in blocks(page, "python"):
        Path(re.match(r"# (\w+\.py)\n", code)[1]).write_text(code)
    script = "".join(blocks(page, "sh")) + "wait\n"
    script = re.sub(r"(?m)^headwater diff [^#\n]*", r"\g<0> || [ $? = 1 ] ", script)
    variables = variables or environment(terminal.config)
    variables.pop("HEADWATER_NODE_ID", None)
    shell = Program(terminal.spawn("shell", ["sh", "-ec", f"exec > output\n{script}"], variables))
    shell.await_status(0, 180)
    output = Path("output").read_text()
    for shown in blocks(page, "text"):
        assert re.search(".*".join(map(re.escape, shown.split("..."))), output), output
    return output


def test_the_readmes_second_process_recovers_the_state(terminal):
    Path("notes.py").write_text(blocks("README.md", "python")[0])
    for number, shown in enumerate(["[]", "['read page 1']"]):
        words = [sys.executable, "notes.py"]
        run = Program(terminal.spawn(f"notes-{number}", words, environment(terminal.config)))
        run.await_status(0, 60)
        assert run.log.read_text() == f"{shown}\n"
        assert f"`{shown}`" in (ROOT / "README.md").read_text()


def test_the_readmes_order_is_refunded(terminal):
    Path("order.py").write_text(blocks("README.md", "python")[1])
    up = terminal.start("up", "headwater", ["up", "order.py", "--console", "off"])
    follow("README.md", terminal)
    with (
        headwater.connect(terminal.config) as hw,
        pytest.raises(headwater.AgentFailed, match="not approved"),
    ):
        hw.result("order-7", timeout=60)
    assert re.findall(r"(charge|refund) 4900", up.log.read_text()) == ["charge", "refund"]


@pytest.mark.parametrize("answer", [True, False])
def test_the_readmes_accounts_are_right_after_any_crash(answer, tmp_path):
    (tmp_path / "order.py").write_text(
        blocks("README.md", "python")[1].replace("flush=True", "key")
    )
    bank = set()
    names = {"print": lambda *transfer: bank.add(transfer)}
    order = runpy.run_path(tmp_path / "order.py", names)["order"]

    def scenario(harness):
        bank.clear()
        harness.start("order-7", kind=order, task=4900)
        harness.send("order-7", answer, topic="approval")
        assert sorted(each[0] for each in bank) == (["charge"] if answer else ["charge", "refund"])

    crash_at_every_point(scenario, order, max_faults=2, samples=20, seed=0)


def test_the_replay_guide_gets_the_same_hashes_back(terminal, headwater_kafka):
    ours(headwater_kafka)  # the guide has a fixed prefix
    follow("docs/replay.md", terminal)
    assert Path("before").read_text().count(" 20 ") == 3


@pytest.mark.parametrize("services", ["detect, heal, node run app.py", "up app.py --reload"])
@pytest.mark.long
def test_the_tutorials_agent_survives_the_kill(terminal, services):
    Path("app.py").write_text(blocks("docs/tutorial.md", "python")[0])
    for words in map(str.split, services.split(", ")):
        terminal.start(words[0], "headwater", words)
    output = follow("docs/tutorial.md", terminal)
    assert "Hello, Ada" in output
    assert "Hello, world" in output
    assert re.search(r"SUCCEEDED +node north", output)
    with headwater.connect(terminal.config) as hw:
        assert hw.locate("amazon").node_id == "south"
        assert hw.recover("amazon").state.messages == [f"summary {n}" for n in range(1, 9)]
    assert Path("amazon.calls").read_text().count("page 1\n") == 1

"""The code of the README, the tutorial and the guide to replay, run as a reader would."""

import os
import re
import runpy
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import headwater
from headwater.testing import crash_at_every_point
from tests.support.clusters import fresh_config, ours
from tests.support.processes import ROOT, Program, environment, eventually, programs

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(400)]


def blocks(page, language):
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def program(page, name):
    [code] = [each for each in blocks(page, "python") if each.startswith(f"# {name}\n")]
    return code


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
        path = Path(re.match(r"# (\w+\.py)\n", code)[1])
        if not path.exists():  # else a node may be importing it
            path.write_text(code)
    script = "".join(blocks(page, "sh")) + "wait\n"
    script = re.sub(r"(?m)^headwater diff [^#\n]*", r"\g<0> || [ $? = 1 ] ", script)
    variables = variables or environment(terminal.config)
    variables.pop("HEADWATER_NODE_ID", None)
    shell = Program(terminal.spawn("shell", ["sh", "-ec", f"exec > output\n{script}"], variables))
    shell.await_status(0, 300)
    output = Path("output").read_text()
    for shown in blocks(page, "text"):
        assert re.search(".*".join(map(re.escape, shown.split("..."))), output), output
    return output


def test_the_readmes_second_process_recovers_the_state(terminal):
    Path("notes.py").write_text(program("README.md", "notes.py"))
    for number, shown in enumerate(["[]", "['read page 1']"]):
        words = [sys.executable, "notes.py"]
        run = Program(terminal.spawn(f"notes-{number}", words, environment(terminal.config)))
        run.await_status(0, 60)
        assert run.log.read_text() == f"{shown}\n"
        assert f"`{shown}`" in (ROOT / "README.md").read_text()


def test_the_readmes_loop_continues_after_a_restart(terminal):
    Path("reader.py").write_text(program("README.md", "reader.py"))
    up = ["up", "reader.py", "--console", "off"]
    first = terminal.start("first", "headwater", up)
    with ThreadPoolExecutor(1) as second_terminal, headwater.connect(terminal.config) as hw:
        output = second_terminal.submit(follow, "README.md", terminal)
        eventually(
            lambda: (output.done() and output.result()) or pages_read(hw) > 2,
            120,
            lambda: f"the loop has not begun:\n{first.tail()}",
        )
        first.end()
        assert pages_read(hw) < 40
        terminal.start("second", "headwater", up)
        assert output.result().endswith("done\n")
        assert hw.get("reader-1").state.messages == [f"read page {n}" for n in range(1, 41)]


def pages_read(hw):
    try:
        return len(hw.get("reader-1").state.messages)
    except headwater.AgentNotFound:
        return 0


@pytest.mark.parametrize("answer", [True, False])
def test_the_tutorials_accounts_are_right_after_any_crash(answer, tmp_path):
    (tmp_path / "order.py").write_text(
        program("docs/tutorial.md", "order.py").replace("flush=True", "key")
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


@pytest.mark.long
def test_the_tutorials_agents_survive_their_kills(terminal, headwater_kafka):
    ours(headwater_kafka)  # the feed's topic has a fixed name
    terminal.start("up", "headwater", ["up", "--console", "off"])
    output = follow("docs/tutorial.md", terminal)
    assert re.search(r"SUCCEEDED +node north", output)
    assert re.findall(r"(charge|refund) 4900", output) == ["charge", "refund"]
    check_tutorials_bills()
    with headwater.connect(terminal.config) as hw:
        for river in ("nile", "amazon"):
            summaries = hw.recover(river).state.data["summaries"]
            assert summaries == [f"summary {n}" for n in range(1, 9)]
        with pytest.raises(headwater.AgentFailed, match="not approved"):
            hw.result("order-7", timeout=60)


def check_tutorials_bills():
    for river in ("nile", "amazon"):
        calls = Path(f"{river}.calls").read_text().splitlines()
        assert set(calls) == {f"page {n}" for n in range(1, 9)}
        assert len(calls) <= 9

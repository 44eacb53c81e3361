"""The code of the README, the tutorial and the concepts, run as a reader would."""

import os
import re
import sys
from pathlib import Path

import pytest

import headwater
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


def follow(page, terminal):
    """Save the page's files, run its commands in one shell, and find the output that it shows."""
    for code in blocks(page, "python"):
        Path(re.match(r"# (\w+\.py)\n", code)[1]).write_text(code)
    script = "".join(blocks(page, "sh")) + "wait\n"
    script = re.sub(r"(?m)^headwater diff [^#\n]*", r"\g<0> || [ $? = 1 ] ", script)
    variables = environment(terminal.config)
    del variables["HEADWATER_NODE_ID"]
    shell = Program(terminal.spawn("shell", ["sh", "-ec", f"exec > output\n{script}"], variables))
    shell.await_status(0, 180)
    output = Path("output").read_text()
    for shown in blocks(page, "text"):
        assert re.search(".*".join(map(re.escape, shown.split("..."))), output), output
    return output


def test_the_readme_stores_a_state_that_show_prints(terminal):
    assert "FIND THE HEADWATER" in follow("README.md", terminal)


def test_the_replay_guide_gets_the_same_hashes_back(terminal, headwater_kafka):
    ours(headwater_kafka)  # the guide has a fixed prefix
    follow("docs/replay.md", terminal)
    assert Path("before").read_text().count(" 20 ") == 3


@pytest.mark.long
def test_the_three_ways_to_run_an_agent_work(terminal):
    assert "invoice 18 sent" in follow("docs/concepts.md", terminal)


@pytest.mark.parametrize("services", ["detect, heal, node run app.py", "up app.py --reload"])
@pytest.mark.long
def test_the_tutorials_agents_survive_their_kills(terminal, services):
    Path("app.py").write_text(blocks("docs/tutorial.md", "python")[0])
    for words in map(str.split, services.split(", ")):
        terminal.start(words[0], "headwater", words)
    output = follow("docs/tutorial.md", terminal)
    assert "Hello, Ada" in output
    assert re.search(r"SUCCEEDED +node north", output)
    with headwater.connect(terminal.config) as hw:
        assert hw.locate("amazon").node_id == "south"
        for agent in ("nile", "amazon"):
            assert hw.recover(agent).state.messages == [f"summary {n}" for n in range(1, 9)]
            assert Path(f"{agent}.calls").read_text().count("page 1\n") == 1

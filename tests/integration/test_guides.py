"""The programs of the guides, in this process.

A block of Python that begins with `# NAME.py` is a program. It has to print the comments of its
`print` lines, and gets a node if its page says `headwater node run NAME`. A program that lists
snapshots or states gets a compactor.
"""

import json
import os
import re
import runpy
import subprocess
import sys
from contextlib import contextmanager, nullcontext
from pathlib import Path

import pytest
from fastapi.testclient import TestClient

from headwater.ext import _common
from headwater.node.hosted import load_kinds
from headwater.node.node import Node, NodeSettings
from tests.support.clusters import fresh_config
from tests.support.processes import ROOT, environment, eventually
from tests.support.stage import compacting
from tools.check_docs import contents

pytestmark = pytest.mark.kafka

PAGES = {
    link: (ROOT / "docs" / link).read_text(encoding="utf-8")
    for headings, _, link in contents(ROOT)
    if headings[0] in ("Build", "Frameworks")
}
RECOVERY = (ROOT / "docs/internals/recovery.md").read_text(encoding="utf-8")
TEXTS = {**PAGES, "internals/recovery.md": RECOVERY}
PROGRAMS = [
    (page, name, code)
    for page, text in TEXTS.items()
    for code, name in re.findall(r"(?ms)^```python\n(# (\w+)\.py\n.*?)^```", text)
]
SCRIPTS = {name: code for _, name, code in PROGRAMS if "print(" in code}
TESTS = [name for _, name, _ in PROGRAMS if name.startswith("test_")]
TESTS_WITHOUT_FIXTURES = [name for _, name, code in PROGRAMS if re.search(r"test_\w+\(\):", code)]
HOSTED = {name for page, name, _ in PROGRAMS if f"headwater node run {name} &" in TEXTS[page]}
OWNER, COLLEAGUE, MANAGER = ({"Cookie": f"session=s{n}"} for n in (1, 2, 3))


@pytest.fixture(scope="module")
def config(headwater_kafka):
    return fresh_config(headwater_kafka, partitions=1, profile="default", lease="60s")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The reader's folder, with all programs."""
    path = tmp_path_factory.mktemp("guides")
    for _, name, code in PROGRAMS:
        (path / f"{name}.py").write_text(code)
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(path)
        patch.syspath_prepend(path)
        yield path
    for _, name, _ in PROGRAMS:
        if Path(getattr(sys.modules.get(name), "__file__", "")).parent == path:
            del sys.modules[name]


@pytest.fixture(autouse=True)
def settings(config, folder, monkeypatch):
    for name, value in environment(config).items():
        if name.startswith("HEADWATER_"):
            monkeypatch.setenv(name, value)
    monkeypatch.setattr(_common, "_defaults", {})
    yield
    for connection in _common._defaults.values():
        connection.close()


@contextmanager
def node(config, node_id, modules):
    running = Node(config.with_(node_id=node_id), load_kinds(modules), NodeSettings(replicas=0))
    running.start()
    try:
        yield
    finally:
        running.drain("its programs have ended")


def test_each_guide_begins_with_a_program_that_is_run():
    for page, text in PAGES.items():
        assert re.search(r"```python\n(.*)", text)[1].endswith(".py"), page
    names = [name for _, name, _ in PROGRAMS]
    # test_tool_loop.py runs billing, and fault/test_feed_consumers.py runs dashboard.
    served = "leaves", "portal", "billing", "dashboard"
    assert sorted(names) == sorted({*SCRIPTS, *TESTS, *served})


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_program_prints_what_its_page_says(config, capsys, name):
    with (
        node(config, name, [name]) if name in HOSTED else nullcontext(),
        compacting(config)
        if re.search(r"hw\.(snapshots|states)\(", SCRIPTS[name])
        else nullcontext(),
    ):
        runpy.run_path(f"{name}.py", run_name="__main__")
    shown = re.findall(r"(?m)^ *print\(.*\)  # (.*)", SCRIPTS[name])
    assert capsys.readouterr().out.splitlines() == shown


@pytest.mark.parametrize("name", TESTS_WITHOUT_FIXTURES)
def test_a_readers_tests_without_fixtures_pass(name):
    found = runpy.run_path(f"{name}.py", run_name=name)
    tests = [each for key, each in found.items() if key.startswith("test_")]
    assert tests
    for test in tests:
        test()


@pytest.mark.long
def test_a_readers_tests_pass_under_pytest():
    command = [sys.executable, "-m", "pytest", *(f"{name}.py" for name in TESTS)]
    variables = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


@pytest.fixture
def portal(folder):
    (folder / "approvals.html").write_text(re.search(r"(?s)```html\n(.*?)```", PAGES["http.md"])[1])
    with TestClient(runpy.run_path("portal.py")["api"]) as browser:
        yield browser


def waiting(portal):
    return portal.get("/approvals/leave?waiting_for=approval", headers=MANAGER).json()["ids"]


def test_only_the_first_decision_of_the_portals_manager_counts(portal):
    assert "/approvals/leave" in portal.get("/").text
    own, agent_id = "/my/leave/summer", "web:leave:employee-1:summer"
    portal.put(own, json={"days": 10}, headers=OWNER)
    eventually(lambda: waiting(portal) == [agent_id], 60, "it asks")
    full = f"/approvals/leave/{agent_id}"
    [question] = portal.get(full, headers=MANAGER).json()["state"]["data"]["interrupts"]
    for path, who, answer, status in (
        (own, OWNER, True, 404),
        (full, OWNER, True, 401),
        (full, MANAGER, "yes", 422),
        (full, MANAGER, True, 200),
        (full, MANAGER, True, 200),
        (full, MANAGER, False, 409),
    ):
        url = f"{path}/answers/approval/{question['id']}"
        assert portal.post(url, json=answer, headers=who).status_code == status
    assert waiting(portal) == []
    assert portal.get(f"{own}/result", headers=OWNER).json()["value"] == "approved"
    assert portal.get(f"{own}/result", headers=COLLEAGUE).status_code == 404


def test_the_portals_stream_ends_with_the_result_also_after_a_reconnection(portal):
    portal.put("/my/leave/dentist", json={"days": 1}, headers=OWNER)
    for _ in range(2):
        text = portal.get("/my/leave/dentist/events", headers=OWNER).text
        first, *_, last = map(json.loads, re.findall(r"(?m)^data: (.*)", text))
        assert first["patch"][0]["path"] == ""
        assert "event: end" in text
        assert last == {"status": "done", "value": "approved", "error": None}

"""The programs of the guides, in this process.

A block of Python that begins with `# NAME.py` is a program. It has to print the comments of its
`print` lines, and gets a node if its page says `headwater node run NAME`.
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
from tools.check_docs import contents

pytestmark = pytest.mark.kafka

PAGES = {
    link: (ROOT / "docs" / link).read_text(encoding="utf-8")
    for headings, _, link in contents(ROOT)
    if headings[0] in ("Build", "Frameworks")
}
PROGRAMS = [
    (page, name, code)
    for page, text in PAGES.items()
    for code, name in re.findall(r"(?ms)^```python\n(# (\w+)\.py\n.*?)^```", text)
]
SCRIPTS = {name: code for _, name, code in PROGRAMS if "print(" in code}
TESTS = [name for _, name, _ in PROGRAMS if name.startswith("test_")]
TESTS_WITHOUT_FIXTURES = [name for _, name, code in PROGRAMS if re.search(r"test_\w+\(\):", code)]
HOSTED = {name for page, name, _ in PROGRAMS if f"headwater node run {name} &" in PAGES[page]}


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
    served = "streaming", "approvals_page", "expenses", "portal"
    assert sorted(names) == sorted({*SCRIPTS, *TESTS, *served})


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_program_prints_what_its_page_says(config, capsys, name):
    with node(config, name, [name]) if name in HOSTED else nullcontext():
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


def test_a_browser_gets_the_streamed_answer_also_when_it_reconnects():
    with TestClient(sys.modules["streaming"].app) as browser:
        assert "EventSource" in browser.get("/").text
        for _ in range(2):
            *events, last = browser.get("/answers/7").text.split("\r\n\r\n")[:-1]
            texts = [json.loads(each.removeprefix("data: ")) for each in events]
            outcome = json.loads(last.removeprefix("event: end\r\ndata: "))
            assert texts[-1] == outcome["value"] == "The river rises here."
            assert all(texts[-1].startswith(each) for each in texts)


def test_the_approvals_page_lists_an_expense_until_its_first_decision():
    expenses = [{"id": "taxi", "amount": 40}, {"id": "tea", "amount": 3}]
    with TestClient(runpy.run_path("approvals_page.py")["app"]) as browser:
        for each in expenses:
            browser.put("/expenses/{id}?amount={amount}".format(**each))
        eventually(lambda: browser.get("/approvals").json() == expenses, 60, "both wait")
        assert browser.get("/approvals?after=taxi").json() == expenses[1:]
        for answer in ("no", "yes"):
            assert browser.post(f"/approvals/taxi?answer={answer}").json() == "no"
            assert browser.get("/approvals").json() == expenses[1:]
        hw = browser.app.state.hw.client
        eventually(lambda: hw.status("taxi") == "failed", 60, "it is refused")
        hw.restore("taxi", 1)
        browser.put("/expenses/taxi?amount=40")
        assert browser.post("/approvals/taxi?answer=yes").json() == "yes"
        browser.portal.call(browser.app.state.hw.cancel, "tea")
        assert browser.post("/approvals/tea?answer=yes").status_code == 409
        assert browser.post("/approvals/none?answer=yes").status_code == 404


def test_only_the_portals_manager_approves_an_expense():
    owner, colleague, manager = ({"Cookie": f"session=s{n}"} for n in (1, 2, 3))
    with TestClient(runpy.run_path("portal.py")["api"]) as browser:

        def waiting():
            return browser.get("/approvals/expense?waiting_for=approval", headers=manager).json()

        browser.put("/my/expense/hotel", json={"purpose": "hotel", "cents": 30000}, headers=owner)
        eventually(lambda: waiting()["ids"] == ["web:expense:employee-1:hotel"], 60, "it asks")
        full = f"/approvals/expense/{waiting()['ids'][0]}"
        [question] = browser.get(full, headers=manager).json()["state"]["data"]["interrupts"]
        for path, who, status in (
            ("/my/expense/hotel", owner, 404),
            (full, owner, 401),
            (full, manager, 200),
        ):
            url = f"{path}/answers/approval/{question['id']}"
            assert browser.post(url, json=True, headers=who).status_code == status
        assert browser.get("/my/expense/hotel/result", headers=owner).json()["value"] == "approved"
        assert browser.get("/my/expense/hotel/result", headers=colleague).status_code == 404

"""A user's installation: outside the checkout, with the newest dependencies that pip finds.

HEADWATER_TEST_PYTHONS lists the interpreters, separated by spaces. The default is this one.
"""

import os
import sys

import pytest

import headwater
from headwater.process.supervise import ChildProcesses
from tests.integration.test_manual import check_tutorials_bills, follow
from tests.packaging.test_wheel import OUTSIDE, ROOT, built, check_demo, run, wheel  # noqa: F401
from tests.support.processes import Program

pytestmark = [pytest.mark.kafka, pytest.mark.soak, pytest.mark.timeout(1500)]

PYTHONS = os.environ.get("HEADWATER_TEST_PYTHONS", "").split() or [sys.executable]
GIT_URL = ROOT.as_uri().replace("file://", "git+file://localhost")  # pip 23 requires a host


@pytest.mark.parametrize("source", ["wheel", "git"])
@pytest.mark.parametrize("python", PYTHONS)
def test_the_demo_and_the_tutorial_run(python, source, request, tmp_path, monkeypatch):
    url = request.getfixturevalue("wheel").as_uri() if source == "wheel" else GIT_URL
    installed, project = tmp_path / "env/bin", tmp_path / "project"
    project.mkdir()
    monkeypatch.chdir(project)
    for name in [each for each in os.environ if each in OUTSIDE or each.startswith("HEADWATER_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(installed), prepend=os.pathsep)
    run(python, "-m", "venv", installed.parent, cwd=project)
    run(installed / "pip", "install", f"headwater[all] @ {url}", cwd=project, timeout_s=900)
    print(*run(installed / "pip", "list", "--format=freeze", cwd=project).split())
    assert headwater.__version__ in run(installed / "headwater", "--version", cwd=project)
    check_demo(installed, project, [])

    with ChildProcesses(tmp_path) as terminal:
        up = Program(terminal.spawn("up", ["headwater", "up"], os.environ))
        up.await_logged("Ctrl-C stops everything")
        follow("docs/tutorial.md", terminal, dict(os.environ))
        up.end()
    check_tutorials_bills()

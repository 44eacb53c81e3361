"""The lowest versions that pyproject.toml allows, and the newest click, as locked."""

import re
import sys
import tomllib
from importlib import metadata
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests.packaging.test_wheel import ROOT, run


def pins(lock):
    text, found = (ROOT / "requirements" / lock).read_text(), {}
    for name, version in re.findall(r"^([\w-]+)==(\S+)", text, re.MULTILINE):
        found.setdefault(name, set()).add(Version(version))
    return found


def test_the_lock_has_each_lower_bound():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = (each for name, each in project["optional-dependencies"].items() if name != "dev")
    declared = "\n".join(chain(project["dependencies"], *extras))
    bounds = re.findall(r"^([\w-]+)(?:\[\w+\])?>=([\d.]+)", declared, re.MULTILINE)
    # The other agent frameworks are in the first lock alone: their bounds are the tested versions.
    locked = pins("dev.txt") | pins("lowest.txt")
    assert "confluent-kafka" in dict(bounds)
    assert [name for name, bound in bounds if Version(bound) not in locked[name]] == []


@pytest.mark.kafka
@pytest.mark.long
@pytest.mark.timeout(800)
@pytest.mark.parametrize(
    ("marked", "tests"),
    [
        ("long", "test_main_job.py::test_the_main_job"),
        ("not long", "test_authentication.py"),
        ("not long", "test_tiers.py"),
        ("not long", "test_tiers_s3.py"),
        ("not long", "ext/test_langgraph_versions.py"),
    ],
)
def test_on_the_lowest_versions(marked, tests):
    python = run(ROOT / "dev", "env", "lowest", cwd=ROOT, timeout_s=400).strip()
    command = (python, "-m", "pytest", "-q", "-m", marked, f"tests/integration/{tests}")
    assert " passed" in run(*command, cwd=ROOT, timeout_s=400)


@pytest.mark.long
@pytest.mark.timeout(800)
def test_the_command_line_on_the_newest_click():
    python = run(ROOT / "dev", "env", "click", cwd=ROOT, timeout_s=400).strip()
    folder = run(python, "-c", "import click; print(click.__path__[0])", cwd=ROOT).strip()
    newest = ("env", f"PYTHONPATH={Path(folder).parent}", sys.executable)
    version = "from importlib.metadata import version; print(version('click'))"
    assert {Version(run(*newest, "-c", version, cwd=ROOT))} == pins("click.txt")["click"]
    tests = ("-m", "not long", "tests/unit/cli", "tests/integration/test_cli.py")
    assert " passed" in run(*newest, "-m", "pytest", "-q", *tests, cwd=ROOT, timeout_s=700)


def test_all_leaves_out_what_has_no_build_for_python_315():
    """By the built metadata, in which Hatchling has expanded the extras."""

    def needed(version):
        where = {"extra": "all", "python_version": version}
        listed = map(Requirement, metadata.requires("headwater"))
        return {each.name for each in listed if not each.marker or each.marker.evaluate(where)}

    assert needed("3.14") - needed("3.15") >= {"aiokafka", "faust-streaming", "lz4", "rocksdict"}

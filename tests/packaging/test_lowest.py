"""The lowest versions that pyproject.toml allows, as locked in requirements/lowest.txt."""

import re
import tomllib
from itertools import chain

import pytest
from packaging.version import Version

from tests.packaging.test_wheel import ROOT, run


def test_the_lock_has_each_lower_bound():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = (each for name, each in project["optional-dependencies"].items() if name != "dev")
    declared = "\n".join(chain(project["dependencies"], *extras))
    bounds = dict(re.findall(r"^([\w-]+)(?:\[\w+\])?>=([\d.]+)", declared, re.MULTILINE))
    # The agent frameworks are in the first lock alone: their bounds are the tested versions.
    lock = "".join((ROOT / "requirements" / name).read_text() for name in ("dev.txt", "lowest.txt"))
    locked = dict(re.findall(r"^([\w-]+)==(\S+)", lock, re.MULTILINE))
    assert "confluent-kafka" in bounds
    assert [name for name in bounds if Version(bounds[name]) != Version(locked[name])] == []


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
    ],
)
def test_on_the_lowest_versions(marked, tests):
    python = run(ROOT / "dev", "env", "lowest", cwd=ROOT, timeout_s=400).strip()
    command = (python, "-m", "pytest", "-q", "-m", marked, f"tests/integration/{tests}")
    assert " passed" in run(*command, cwd=ROOT, timeout_s=400)

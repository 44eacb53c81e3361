"""Sagas and generated functions on the newest supported Python, with the locked dependencies."""

import os
import shutil

import pytest

from tests.packaging.test_wheel import ROOT, run
from tests.support.processes import run_while_it_prints
from tests.support.pythons import NEWEST

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

VARIABLE = "HEADWATER_TEST_NEWEST_PYTHON"
PROGRAMS = "tests/programs/test_programs.py"


@pytest.fixture(scope="module")
def python():
    """The interpreter of an environment `dev` for the newest Python."""
    base = os.environ.get(VARIABLE) or shutil.which(f"python{NEWEST}")
    if not base:
        pytest.skip(f"no python{NEWEST}: put it on PATH, or set {VARIABLE}")
    version = run(base, "--version", cwd=ROOT)
    assert version.startswith(f"Python {NEWEST}."), f"{base} is {version}"
    return run("env", f"PYTHON={base}", ROOT / "dev", "env", "dev", cwd=ROOT, timeout_s=800).strip()


@pytest.mark.parametrize(
    "tests",
    [
        pytest.param("tests/unit/functions", id="functions with their sagas"),
        pytest.param(f"{PROGRAMS}::test_a_function_keeps_its_accounts[800000]", id="50 programs"),
        pytest.param(
            f"{PROGRAMS}::test_a_function_that_was_once_wrong_keeps_its_accounts",
            id="programs that were once wrong",
        ),
    ],
)
def test_on_the_newest_python(python, tests):
    done = run_while_it_prints([python, "-m", "pytest", "-q", "--level=ci", tests])
    assert done.returncode == 0, done.stdout + done.stderr

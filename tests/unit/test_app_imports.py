"""The two spellings of the apps in a checkout. `tests/packaging/test_wheel.py` covers the wheel."""

import os
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from headwater import Config
from headwater.streams.insights import supervisor
from headwater.streams.insights.windows import Windows
from tests.support.processes import ROOT

LIBRARIES = sysconfig.get_path("purelib")
ONLY_SRC = f"{ROOT / 'src'}:{LIBRARIES}"


def python(*words: str, cwd: Path, path: str = "") -> str:
    """With a ``path``, -S leaves out the editable installation."""
    command = [sys.executable, "-W", "error", *(["-S"] if path else []), *words]
    environ = os.environ | {"PYTHONPATH": path}
    done = subprocess.run(
        command, cwd=cwd, env=environ, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


BOTH_SPELLINGS = """
import pickle, sys
from importlib import import_module

names = '''consumers.backup.status consumers.strategies consumers.strategies.app consumers.detectors
    consumers.retention.plan streams.snapshots.offline streams.insights.windows streams'''.split()
first, second = ([import_module(prefix + name) for name in names] for prefix in sys.argv[1:])
from headwater.loader import load_app
assert first == second == [load_app(name) for name in names]
assert [each.__spec__.name for each in first] == [f"headwater.{name}" for name in names]

from headwater.consumers.backup import status
assert callable(status), "replaced by the module of the same name"

from consumers.strategies import StrategyResult, service
assert pickle.loads(b"cconsumers.strategies.strategy\\nStrategyResult\\n.") is StrategyResult
result = StrategyResult(success=True, message="")
assert pickle.loads(pickle.dumps(result)) == result
print(service.log.name)
"""


@pytest.mark.slow
@pytest.mark.parametrize("prefixes", [("", "headwater."), ("headwater.", "")])
def test_both_spellings_are_one_module_in_either_order(tmp_path, prefixes):
    assert python("-c", BOTH_SPELLINGS, *prefixes, cwd=tmp_path) == "headwater.strategies\n"


def test_a_missing_module_is_reported_as_it_was_spelt():
    with pytest.raises(ModuleNotFoundError, match=r"'streams\.absent'"):
        __import__("streams.absent")


BESIDE_A_USERS = """
import consumers.strategies
from headwater.consumers.strategies import Strategy
from headwater.loader import load_app
print(Strategy.__name__, load_app("streams.snapshots").Compactor.__name__)
import consumers.strategies, streams.snapshots
print(consumers.strategies.OWNER, streams.snapshots.OWNER)
"""


@pytest.mark.parametrize(
    "path",
    [pytest.param("", id="editable"), pytest.param(ONLY_SRC, id="src", marks=pytest.mark.long)],
)
def test_a_users_packages_of_the_same_names_stay_apart(tmp_path, path):
    for package, module in (("consumers", "strategies"), ("streams", "snapshots")):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
        (tmp_path / package / f"{module}.py").write_text("OWNER = 'user'")
    said = python("-c", BESIDE_A_USERS, cwd=tmp_path, path=path)
    assert said == "Strategy Compactor\nuser user\n"


@pytest.mark.parametrize("prefix", ["", "headwater."])
def test_both_spellings_run_as_programs(prefix):
    said = python("-m", f"{prefix}streams.insights.worker", "--help", cwd=ROOT, path=ONLY_SRC)
    assert "--scratch" in said


def test_the_worker_of_insights_finds_the_package_of_its_supervisor(tmp_path):
    config = Config(bootstrap_servers="unused.invalid:9092")
    path = supervisor._environment(config, {"PYTHONPATH": LIBRARIES})["PYTHONPATH"]
    _, *words = supervisor._command(tmp_path, Windows())
    assert "--window-ms" in python(*words, "--help", cwd=tmp_path, path=path)

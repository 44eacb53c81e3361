"""Continuous integration: its script, its workflow, shards, and skips that fail."""

import os
import re
import shutil
import subprocess
import sys

import pytest
import yaml

from benchmarks.checker import recorded_histories
from benchmarks.storage import data_path
from tests.support.processes import ROOT
from tests.support.pythons import NEWEST, OLDEST
from tests.support.runs import FILE, find_runs

SKIPS = """
import pytest

@pytest.fixture
def engine(): pytest.skip("no engine")

def test_fixture(engine): ...

def test_call(): pytest.skip("no root")

@pytest.mark.skipif(True, reason="no java")
def test_mark(): ...

@pytest.mark.skipif(True, reason="for the lowest versions")
def test_expected(): ...

@pytest.mark.xfail
def test_known(): assert False
"""


def run_pytest(folder, *options):
    plugins = ["-p", "tests.support.ci", "-p", "tests.suite.plugin"]
    command = [sys.executable, "-m", "pytest", *plugins, "-q", *options]
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_unexpected_skips_fail_only_on_request(tmp_path):
    (tmp_path / "test_a.py").write_text(SKIPS)
    (tmp_path / "test_b.py").write_text("import pytest\npytest.importorskip('absent')")
    assert run_pytest(tmp_path).returncode == 0
    strict = run_pytest(tmp_path, "--strict-skips", "-p", "xdist", "-n", "1")
    assert strict.returncode == 1
    assert re.search("1 failed, 1 skipped, 1 xfailed, .*3 errors", strict.stdout)
    for reason in ("no engine", "no root", "no java", "could not import 'absent'"):
        assert f"unexpected skip: {reason}" in strict.stdout


@pytest.mark.slow
def test_each_module_is_in_exactly_one_shard(tmp_path):
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text("def test_1(): ...\ndef test_2(): ...")
    shards = [run_pytest(tmp_path, "--collect-only", f"--shard={n}/2").stdout for n in (1, 2)]
    assert ["".join(re.findall(r"test_(\w)\.py::", each)) for each in shards] == ["aacc", "bb"]
    assert "there is no shard 0" in run_pytest(tmp_path, "--shard=0/2").stderr


def test_the_workflow_has_the_oldest_and_newest_python_and_every_shard():
    jobs = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())["jobs"]
    tested = {each["python"] for each in jobs["test"]["strategy"]["matrix"]["include"]}
    assert {OLDEST, NEWEST} <= tested
    shards = jobs["all"]["strategy"]["matrix"]["shard"]
    assert shards == list(range(1, len(shards) + 1))


def run_ci(folder, system, others=(), **variables):
    """The output of `.ci/run --all` on a bare machine, whose programs only print their calls."""
    shutil.copytree(ROOT / ".ci", folder / "clone/.ci")
    (folder / "bin").mkdir()
    (folder / "bin/dirname").symlink_to(shutil.which("dirname"))
    programs = {
        "bin/uname": f"echo {system}",
        "bin/id": "echo 1001",
        "bin/sudo": 'echo sudo "$@" >&2',
        "bin/brew": 'echo brew "$@"',
        "bin/uv": "",
        "clone/dev": 'echo "$* CI=$CI data=$HEADWATER_DATA histories=$HEADWATER_HISTORIES"',
    }
    for name, line in (programs | dict(others)).items():
        (folder / name).write_text(f"#!/bin/sh\n{line}\n")
        (folder / name).chmod(0o755)
    command, env = [folder / "clone/.ci/run", "--all"], {"PATH": str(folder / "bin"), **variables}
    return subprocess.check_output(command, env=env, stderr=subprocess.STDOUT, text=True)


@pytest.mark.parametrize(
    ("system", "first", "node"),
    [("Darwin", "brew install prometheus", "node"), ("Linux", "sudo apt-get update -qq", "npm")],
)
def test_the_script_uses_the_systems_package_manager(tmp_path, system, first, node):
    lines = run_ci(tmp_path, system).splitlines()
    assert (lines[0], lines[-1]) == (first, "test --all CI=true data= histories=")
    assert node in lines[1].split()


@pytest.mark.parametrize("own", ["", "/own"])
def test_the_script_names_data_beside_the_clone_unless_it_is_named(tmp_path, own):
    data, histories = tmp_path / "shared/data", tmp_path / "shared/histories"
    data.mkdir(parents=True)
    histories.mkdir()
    output = run_ci(tmp_path, "Linux", HEADWATER_DATA=own, HEADWATER_HISTORIES=own)
    assert output.endswith(f"data={own or data} histories={own or histories}\n")


SHOWS_NEWEST = {"clone/dev": 'echo "$HEADWATER_TEST_NEWEST_PYTHON"'}
UV = """case $2 in
install) echo uv "$@" && : > installed ;;
find) [ -e installed ] && echo "/uv/python$4" ;;
esac"""


def test_the_script_gets_the_newest_python_from_uv(tmp_path):
    lines = run_ci(tmp_path, "Linux", SHOWS_NEWEST | {"bin/uv": UV}).splitlines()
    assert lines[-2:] == [f"uv python install --no-bin {NEWEST}", f"/uv/python{NEWEST}"]


def test_the_script_gets_the_newest_python_from_conda_forge_if_it_can(tmp_path):
    output = run_ci(tmp_path, "Linux", SHOWS_NEWEST | {"bin/micromamba": 'echo "$@"'})
    prefix = tmp_path / f"clone/.envs/python{NEWEST}"
    assert output.endswith(f"conda-forge --prefix {prefix} python={NEWEST}\n{prefix}/bin/python\n")


def test_the_script_fails_without_the_newest_python_unless_it_is_named(tmp_path):
    programs = SHOWS_NEWEST | {"bin/uv": "exit 1"}
    with pytest.raises(subprocess.CalledProcessError):
        run_ci(tmp_path / "a", "Linux", programs)
    output = run_ci(tmp_path / "b", "Linux", programs, HEADWATER_TEST_NEWEST_PYTHON="/own")
    assert output.endswith("\n/own\n")


def test_outside_data_is_found_by_its_variables_alone(tmp_path, monkeypatch):
    (tmp_path / FILE).touch()
    listed = '{"histories": {"a": {"file": "a", "model": "register", "linearizable": true}}}'
    (tmp_path / "expected.json").write_text(listed)
    monkeypatch.chdir(tmp_path)
    for name in ("HEADWATER_DATA", "HEADWATER_HISTORIES"):
        monkeypatch.setenv(name, str(tmp_path))
    assert data_path() == find_runs() == tmp_path / FILE
    assert [each.path for each in recorded_histories()] == [tmp_path / "a"]
    for name in ("HEADWATER_DATA", "HEADWATER_HISTORIES"):
        monkeypatch.delenv(name)
    assert (data_path(), [*recorded_histories()]) == (None, [])
    with pytest.raises(pytest.skip.Exception, match="set HEADWATER_DATA"):
        find_runs()

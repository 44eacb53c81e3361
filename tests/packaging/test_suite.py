"""`./dev test` on a small project: levels, stages, resuming, shards, and tests that stall."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from tests.suite import shards
from tests.suite.journal import Journal, RecordedResult, tree_id
from tests.suite.levels import Level, includes
from tests.suite.shards import Shard, StagedTest
from tests.support import processes
from tests.support.processes import ROOT, count_down

PROJECT = """
[tool.hatch.build.targets.sdist]
only-include = ["tests"]

[tool.pytest.ini_options]
addopts = "-p xdist.plugin -p pytest_timeout -p _hypothesis_pytestplugin --import-mode=importlib"
markers = ["alone", "long", "slow"]
"""
CONFTEST = """
import os, pytest

pytest_plugins = ["tests.suite.plugin", "tests.support.scheduling", "tests.support.stalls"]

@pytest.fixture(autouse=True)
def noted(request):
    worker = os.environ.get("PYTEST_XDIST_WORKER", "-")
    kafka = os.environ.get("HEADWATER_LOCAL_KAFKA_VERSION", "-")
    with open("ran", "a") as ran:
        print(request.node.name, worker, kafka, os.environ["HEADWATER_SEED"], file=ran)
"""
INTERRUPTED = """
import os, signal, time, pytest

def test_passes(): ...

def test_fails(): assert not "wrong"

def test_skips(): pytest.skip("no engine")

def test_is_interrupted():
    if os.path.exists("interrupt"):
        os.killpg(0, signal.SIGKILL if open("interrupt").read() == "kill" else signal.SIGINT)
        time.sleep(60)

def test_last(): ...
"""
ORPHANED = """
import fcntl, glob, os, time, pytest

def test_a():
    os.kill(parent := os.getppid(), 9)
    while os.getppid() == parent:
        time.sleep(0.01)
    (lock,) = glob.glob("build/tests/*/*.lock")
    with pytest.raises(BlockingIOError):
        fcntl.flock(open(lock), fcntl.LOCK_EX | fcntl.LOCK_NB)
"""
STALLING = """
import subprocess, sys, time, pytest
from tests.support.processes import eventually

CHILD = '''
import time
def stuck_here():
    print("last words", flush=True)
    time.sleep(60)
stuck_here()
'''

@pytest.fixture
def child(tmp_path):
    with open(tmp_path / "log", "w") as log:
        process = subprocess.Popen([sys.executable, "-c", CHILD], stdout=log)
    eventually(lambda: (tmp_path / "log").read_text(), 60, "it runs")
    yield
    process.kill()

@pytest.mark.timeout(1, func_only=True)
def test_moves():
    began = time.monotonic()
    def tenths():
        return int(10 * (time.monotonic() - began))
    eventually(lambda: tenths() > 15, 60, "it ends", progress=tenths)

@pytest.mark.timeout(0.2, func_only=True)
def test_hangs(child): time.sleep(60)

def test_waits_in_vain(child): eventually(lambda: False, 0.1, "a miracle")
"""


@pytest.fixture
def project(tmp_path):
    (tmp_path / "tests/fault").mkdir(parents=True)
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    (tmp_path / "conftest.py").write_text(CONFTEST)
    (tmp_path / "dev").write_text("#!/bin/sh\n[ ! -e lint ] || { cat lint; exit 1; }\n")
    (tmp_path / "dev").chmod(0o755)
    return tmp_path


def dev_test(project, *words):
    """Also returns what ran: each test's name, worker, version of Kafka and seed."""
    ours = ("HEADWATER_", "PYTEST_", "CI")
    env = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
    env["PYTHONPATH"] = str(ROOT)
    env |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_XDIST_AUTO_NUM_WORKERS": "1"}
    (project / "ran").write_text("")
    command = [sys.executable, "-m", "tests.suite", *words]
    done = subprocess.run(
        command, cwd=project, env=env, capture_output=True, text=True, check=False, process_group=0
    )
    done.ran = [line.split() for line in (project / "ran").read_text().splitlines()]
    done.summary = done.stdout.rpartition("slowest:")[2]
    return done


def levels_of(nodeid, marks):
    markers = [SimpleNamespace(name=name) for name in marks.split()]
    test = SimpleNamespace(nodeid=nodeid, iter_markers=lambda: markers)
    return " ".join(level for level in Level if includes(level, test))


@pytest.mark.parametrize(
    ("marks", "levels"),
    [
        ("", "quick ci all"),
        ("kafka quick", "quick ci all"),
        ("kafka", "ci all"),
        ("simulated_fleet", "ci all"),
        ("slow", "ci all"),
        ("long", "all"),
        ("slow long", "all"),
        ("kafka quick long", "all"),
        ("kafka long soak", "soak"),
    ],
)
def test_the_levels_of_a_test_follow_from_its_markers(marks, levels):
    assert levels_of("tests/test_a.py::test_a", marks) == levels


@pytest.mark.parametrize("folder", ["programs", "simulation"])
def test_the_first_level_has_no_generated_programs_and_no_simulator(folder):
    assert levels_of(f"tests/{folder}/test_a.py::test_a", "") == "ci all"
    assert levels_of(f"tests/{folder}/test_a.py::test_a", "long") == "all"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "check", "ran"),
    [([], "check --quick", "a"), (["--ci"], "check", "abcd")],
    ids=["quick", "ci"],
)
def test_slow_checks_and_tests_begin_at_the_second_level(project, words, check, ran):
    (project / "dev").write_text('#!/bin/sh\necho "$@" > checked\n')
    (project / "tests/simulation").mkdir()
    for name, source in {
        "test_a.py": "def test_a(): ...\n@pytest.mark.slow\ndef test_b(): ...",
        "test_c.py": "pytestmark = pytest.mark.slow\ndef test_c(): ...",
        "simulation/test_d.py": "def test_d(): ...",
    }.items():
        (project / "tests" / name).write_text(f"import pytest\n{source}")
    done = dev_test(project, *words)
    assert sorted(each[0] for each in done.ran) == [f"test_{name}" for name in ran]
    assert (project / "checked").read_text().strip() == check


@pytest.mark.slow
def test_all_has_three_stages_and_one_summary_with_the_checks(project):
    (project / "tests/fault/test_a.py").write_text(
        "import pytest\npytestmark = pytest.mark.long\n"
        "@pytest.mark.alone\ndef test_alone(): ...\ndef test_fault(): ..."
    )
    (project / "tests/test_b.py").write_text("def test_plain(): ...")
    (project / "lint").write_text("an unused import\n")
    done = dev_test(project, "--all")
    assert [each[:3] for each in done.ran] == [
        ["test_plain", "gw0", "-"],
        ["test_fault", "-", "-"],
        ["test_alone", "-", "-"],
        ["test_fault", "-", "3.9"],
    ]
    assert done.summary.endswith("check\n      an unused import\n4 passed, 1 failed, 0 skipped\n")
    assert done.returncode == 1


@pytest.mark.slow
@pytest.mark.parametrize("how", ["ctrl-c", pytest.param("kill", marks=pytest.mark.long)])
def test_a_run_resumes_with_its_seed_and_keeps_its_failures(project, how):
    (project / "tests/test_a.py").write_text(INTERRUPTED)
    (project / "interrupt").write_text(how)
    first = dev_test(project, "tests")
    if how == "ctrl-c":
        assert first.returncode == 130
        assert "not run:\n  tests/test_a.py::test_is_interrupted\n" in first.summary
        assert first.summary.endswith("1 passed, 1 failed, 1 skipped, 2 not run\n")
    (project / "interrupt").unlink()
    second = dev_test(project, "tests", "--resume")
    assert [each[0] for each in second.ran] == ["test_skips", "test_is_interrupted", "test_last"]
    assert len({each[3] for each in first.ran + second.ran}) == 1
    assert "skipped (no engine):\n  tests/test_a.py::test_skips\n" in second.summary
    assert "failed:\n  tests/test_a.py::test_fails\n" in second.summary
    assert second.summary.endswith("3 passed, 1 failed, 1 skipped\n")
    assert second.returncode == 1


@pytest.mark.long
def test_only_results_for_the_same_files_are_resumed(project):
    (project / "tests/test_a.py").write_text("def test_a(): ...")
    assert len(dev_test(project).ran) == 1
    again = dev_test(project, "--resume")
    assert (again.ran, again.returncode) == ([], 0)
    assert again.summary.endswith("2 passed, 0 failed, 0 skipped\n")
    assert len(dev_test(project).ran) == 1
    (project / "tests/test_a.py").write_text("def test_a(): open('tests/new', 'w').close()")
    assert "files have changed during the run" in dev_test(project, "--resume").stderr
    (project / "tests/new").unlink()
    assert len(dev_test(project, "--resume").ran) == 1


@pytest.mark.long
@pytest.mark.parametrize(
    ("source", "said"),
    [
        ("import absent", "could not be collected"),
        (
            "import os\ndef test_a(): os._exit(1)\ndef test_b(): ...",
            "1 failed, 0 skipped, 1 not run",
        ),
    ],
)
def test_a_run_that_breaks_off_fails(project, source, said):
    (project / "tests/test_a.py").write_text(source)
    done = dev_test(project)
    assert done.returncode != 0
    assert said in done.stdout + done.stderr


@pytest.mark.long
def test_what_a_selection_leaves_out_is_no_failure(project):
    (project / "tests/test_a.py").write_text(
        "import os, pytest\ndef test_a(): ...\ndef test_b(): assert os.path.exists('mended')\n"
        "@pytest.mark.long\ndef test_c(): ...\n@pytest.mark.slow\ndef test_d(): ..."
    )
    listed = dev_test(project, "tests", "--level=quick", "--collect-only").stdout
    assert "left out: 1 of level --ci" in listed
    assert "left out: 1 of level --all" in listed
    assert "left out: 1 of level --all" in dev_test(project, "tests").stdout
    (project / "mended").touch()
    again = dev_test(project, "tests/test_a.py", "--lf")
    assert (again.returncode, [each[0] for each in again.ran]) == (0, ["test_b"])
    empty = dev_test(project, "tests", "--shard", "2/2")
    assert (empty.returncode, empty.ran) == (0, [])


@pytest.mark.long
def test_a_pytest_that_outlives_its_run_keeps_the_journal_locked(project):
    (project / "tests/test_a.py").write_text(ORPHANED)
    assert "1 passed" in dev_test(project, "tests").stdout


def test_the_trees_id_follows_its_files_and_not_their_caches(project):
    ids = [tree_id(project)]
    (project / "tests/__pycache__").mkdir()
    for name, text in [("__pycache__/a.pyc", ""), ("a.py", ""), ("a.py", "1"), ("a.py", "")]:
        (project / "tests" / name).write_text(text)
        ids.append(tree_id(project))
    assert [ids.index(each) for each in ids] == [0, 0, 2, 3, 2]


def test_a_result_that_was_cut_off_costs_no_other(tmp_path):
    journal = Journal(tmp_path)
    journal.record(RecordedResult(stage="main", nodeid="a", outcome="passed", seconds=1))
    with (tmp_path / "results.jsonl").open("a") as results:
        results.write('\n{"stage": "main", "nodeid": "b", "outc')
    journal.record(RecordedResult(stage="main", nodeid="c", outcome="failed", seconds=1))
    assert journal.decided() == {("main", "a"), ("main", "c")}


def test_shards_are_divided_by_recorded_durations(tmp_path):
    seconds = {"a::1": 30, "a::2": 30, "b::1": 25, "c::1": 20, "d::1": 10}
    recorded = {StagedTest("main", name): each for name, each in seconds.items()}
    shards.save_durations(recorded, tmp_path / "durations.json")
    durations = shards.load_durations(tmp_path / "durations.json")
    parts = [shards.select(Shard(number, 2), recorded, durations) for number in (1, 2)]
    assert [[test.nodeid for test in part] for part in parts] == [
        ["a::1", "a::2"],
        ["b::1", "c::1", "d::1"],
    ]


@pytest.mark.slow
def test_a_test_fails_only_without_progress_and_shows_its_processes(project):
    (project / "tests/test_a.py").write_text(STALLING)
    done = dev_test(project, "tests")
    assert done.summary.endswith("1 passed, 2 failed, 0 skipped\n")
    (failures,) = project.glob("build/tests/*/*/failures.log")
    _, hung, waited = failures.read_text().split("##### ")
    assert "Timeout" in hung and "not in 0.1 s: a miracle" in waited
    for report in (hung, waited):
        assert " in stuck_here\n" in report and "log\nlast words" in report


def test_only_a_new_minimum_is_progress(monkeypatch):
    now_s, missing = [0], iter([9, 8, 8, 7, 7, 6, 6, 8, 7, 9, 0])
    clock = SimpleNamespace(monotonic=lambda: now_s[-1], sleep=lambda _: now_s.append(len(now_s)))
    monkeypatch.setattr(processes, "time", clock)
    monkeypatch.setattr(processes, "show_processes", lambda: None)
    with pytest.raises(AssertionError, match=r"not in 2 s \(still 6 missing\): all arrive"):
        count_down(lambda: next(missing), 2, "all arrive")
    assert now_s[-1] == 8

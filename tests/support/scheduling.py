"""A pytest plugin that spreads one run over the processors."""

import fcntl
import os
import random
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from xdist.scheduler import LoadFileScheduling

from tests.suite.levels import MAIN
from tests.suite.shards import SEARCHES, StagedTest, load_durations

CLUSTERS = ("tests/fault/", "tests/integration/test_local_kafka.py")
"""Tests with three brokers. Side by side, they would cause failovers of their own."""
MOST_WORKERS = 8
"""Each has a broker, and needs about a gigabyte."""


def first_by_default(variants):
    """Parameters of a test, of which all but the first need `./dev test --all`."""
    first, *others = variants
    return [first, *(pytest.param(each, marks=pytest.mark.long) for each in others)]


class Scheduling(LoadFileScheduling):
    """One worker runs each module, except for searches. One runs all tests with three brokers."""

    def _split_scope(self, nodeid):
        module = super()._split_scope(nodeid)
        if module == SEARCHES:
            return nodeid
        return "three brokers" if module.startswith(CLUSTERS) else module


def pytest_addoption(parser):
    parser.addoption("--order", choices=("reverse", "random"), help="of the tests in each module")


def pytest_xdist_make_scheduler(config, log):
    return Scheduling(config, log)


def pytest_xdist_auto_num_workers():
    """Three for two usable cores, since tests with brokers wait for part of their time."""
    if "PYTEST_XDIST_AUTO_NUM_WORKERS" in os.environ:
        return None
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return min(MOST_WORKERS, cores * 3 // 2)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Workers import each module in turn, so that only the first one compiles it."""
    if not (hasattr(collector.config, "workerinput") and isinstance(collector, pytest.Module)):
        return (yield)
    with locked(collector.config, collector.path.stem):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config, items):
    """Alternate modules that wait for brokers with modules that compute, the longest first. Tests
    with three brokers are the longest group, and tests that run alone come last.
    """
    yield
    if config.option.order == "reverse":
        items.reverse()
    elif config.option.order == "random":
        random.Random(os.environ.get("HEADWATER_SEED", "1")).shuffle(items)
    durations = load_durations()
    group = {i: StagedTest(MAIN.name, i.nodeid).group for i in items}
    groups = sorted(set(group.values()), key=lambda each: (-durations.get(each, 0), each))
    with_broker = {group[i] for i in items if i.get_closest_marker("kafka")}
    waiting = [each for each in groups if each in with_broker]
    computing = [each for each in groups if each not in with_broker]
    # Short modules that compute fill the end of the run.
    place = {each: 0.7 * n / len(waiting) for n, each in enumerate(waiting)}
    place |= {each: n / len(computing) for n, each in enumerate(computing)}
    items.sort(
        key=lambda i: (is_alone(i), not i.nodeid.startswith(CLUSTERS), place[group[i]], group[i])
    )


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    """No other worker runs a test beside one that is marked `alone`. Waiting is not timed."""
    if not hasattr(item.config, "workerinput"):
        return (yield)
    with ExitStack() as held:
        with locked(item.config, "next"):  # so that later tests do not overtake
            held.enter_context(locked(item.config, "running", shared=not is_alone(item)))
        return (yield)


@contextmanager
def locked(config, name, *, shared=False):
    """A lock among the workers of one run."""
    with (Path(config.option.basetemp).parent / f"{name}.lock").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_SH if shared else fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # a forked child may keep the file open


def is_alone(item):
    return item.get_closest_marker("alone") is not None

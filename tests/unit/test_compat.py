"""The public interface only grows, and former names, flags and variables keep their meaning."""

import importlib
from datetime import timedelta

import pytest
from click.testing import CliRunner

from headwater import Config, _compat
from headwater.cli import cli
from tools import interface


def test_nothing_public_was_removed():
    lost = interface.lost(interface.LIST.read_text().splitlines(), interface.current())
    assert not lost, f"programs use {lost}: keep them working, see headwater/_compat.py"


def test_the_guard_notices_removals_and_accepts_additions():
    def lost(function):
        return interface.lost(
            interface.describe("f", lambda a, *, b: 0), interface.describe("f", function)
        )

    assert lost(lambda a, b, c=1: 0) == []
    assert lost(lambda a, *, c: 0) == ["f b"]
    assert lost(lambda b, a: 0) == ["f a@1"]
    assert interface.lost(["f:", "g:"], ["g:", "h:"]) == ["f"]


@pytest.mark.parametrize(
    "package", ["headwater", "headwater.tiers", "headwater.consumers.strategies"]
)
def test_a_former_name_warns_in_the_callers_file(package):
    module = importlib.import_module(package)
    for name, path in _compat.NAMES[package.removeprefix("headwater.")].items():
        with pytest.deprecated_call(match=f"use {package}.{path}") as caught:
            getattr(module, name)
        assert caught[0].filename == __file__


def test_former_variables_apply_unless_the_new_ones_are_set():
    environ = {
        "HEADWATER_CHECKPOINT_TRIGGER": "off",
        "HEADWATER_CHECKPOINT_INTERVAL": "1m",
        "HEADWATER_CHECKPOINT_STEPS": "3",
        "HEADWATER_CHECKPOINTS_EVERY_STEPS": "4",
    }
    with pytest.deprecated_call():
        policy = Config.load(environ, bootstrap_servers="x:1").checkpoints.default
    assert (policy.enabled, policy.interval, policy.every_steps) == (False, timedelta(minutes=1), 4)


@pytest.fixture(params=["command", "module"])
def start(request, monkeypatch):
    """Starts a service in one of the two ways; returns the settings that it would run with."""

    def start(command, package, flags):
        given = []
        monkeypatch.setenv("HEADWATER_BOOTSTRAP_SERVERS", "x:1")
        main = importlib.import_module(f"{package}.__main__")
        monkeypatch.setattr(f"{package}.app.run", lambda config, **_: given.append(config))
        monkeypatch.setattr("headwater.process.program.run_program", lambda name, work: work())
        monkeypatch.setattr("sys.argv", ["", *flags.replace("snapshots-keep", "history").split()])
        with pytest.deprecated_call():
            if request.param == "module":
                main.main()
            else:
                CliRunner().invoke(cli, [command, *flags.split()])
        return given[0]

    return start


def test_the_compactors_former_flags_set_its_policy(start):
    flags = "--checkpoint-trigger hybrid --checkpoint-interval 9s --checkpoint-steps 3"
    policy = start("compact", "streams.snapshots", flags).checkpoints.default
    assert (policy.trigger, policy.interval_ms, policy.every_steps) == ("hybrid", 9000, 3)


def test_the_former_flags_of_retention_set_its_policy(start):
    flags = "--checkpoints-keep 90d --checkpoints-max 5 --compress-after 0 --snapshots-keep 3d"
    config = start("retain", "consumers.retention", flags)
    policy = config.checkpoints.default
    assert (policy.keep.days, policy.max_kept, policy.compress_after) == (90, 5, timedelta(0))
    assert config.snapshots_keep.days == 3


@pytest.mark.parametrize(
    ("wait", "level", "meant"),
    [(False, "STRONG", "WEAK"), (True, "STRONG", "STRONG"), (True, None, "EVENTUAL")],
)
def test_wait_chooses_the_level(wait, level, meant):
    with pytest.deprecated_call():
        assert _compat.level_for(wait, level) == meant


@pytest.mark.filterwarnings("error")
def test_import_star_has_the_former_names_and_only_a_named_import_warns():
    names = {}
    exec("from headwater import *", names)
    assert names["ACKNOWLEDGED"] is names["EVENTUAL"]
    assert names.keys() >= _compat.NAMES["headwater"].keys()
    with pytest.deprecated_call():
        exec("from headwater import Checkpoint", {})


def test_a_limit_above_the_largest_state_is_capped():
    with pytest.deprecated_call(match="80 MiB"):
        config = Config(bootstrap_servers="x:1", max_state_bytes=1 << 30)
    assert config.max_state_bytes == 80 << 20


def test_json_has_the_former_names_beside_the_new_ones():
    row = {"size_bytes": 3, "created_at": None}
    assert _compat.former_json(row) == row | {"bytes": 3, "time": None}
    none = _compat.former_recovery_json(None)
    assert (none["attempts"], none["strategy"]) == (0, "")
    some = _compat.former_recovery_json(none | {"attempt": 2, "items": ["a"]})
    assert (some["attempts"], some["agents"]) == (2, ["a"])

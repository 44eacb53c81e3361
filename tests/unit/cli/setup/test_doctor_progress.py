"""`doctor` shows its findings while later checks still wait."""

from importlib import import_module

from click.testing import CliRunner

from headwater.cli import cli

doctor = import_module("headwater.cli.setup.doctor")


def test_findings_before_an_interruption_are_shown(monkeypatch):
    def diagnose(*_):
        yield doctor._ok("brokers", "one answers")
        raise KeyboardInterrupt

    monkeypatch.setattr(doctor, "diagnose", diagnose)
    shown = CliRunner().invoke(cli, ["doctor"], env={"HEADWATER_BOOTSTRAP_SERVERS": "127.0.0.1:1"})
    assert shown.stdout.startswith("ok       brokers: one answers")

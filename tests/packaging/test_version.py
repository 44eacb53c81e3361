"""The release's number, in the commands and in the manual."""

import json
import re
from importlib import metadata

from click.testing import CliRunner

from headwater import ConfigError, __version__
from headwater.cli import cli
from headwater.wire import FORMAT
from tests.support.processes import ROOT


def test_commands_show_the_running_version_whatever_is_installed(monkeypatch):
    def no_kafka(_):
        raise ConfigError("this test has no Kafka")

    def output(*words):
        return CliRunner().invoke(cli, ["--bootstrap-servers", "127.0.0.1:1", *words]).stdout

    monkeypatch.setattr("headwater.kafka.clients.admin", no_kafka)
    monkeypatch.setattr(metadata, "version", lambda _: "0.0.1")
    assert output("--version") == f"headwater {__version__}\n"
    assert f"headwater {__version__}," in output("doctor")
    versions = json.loads(output("doctor", "--json"))["findings"][0]
    assert versions["details"]["headwater"] == __version__


def test_the_changelog_and_the_table_of_versions_begin_with_this_release():
    changelog, table = ((ROOT / name).read_text() for name in ("CHANGELOG.md", "docs/upgrading.md"))
    rows = re.findall(r"^\| (\d+\.\d+\.\d+) \|[^|]*\| (\d+) \|", table, re.MULTILINE)
    assert rows[0][0] == __version__
    assert re.findall(r"^\| \S+ \|[^|]*\| (\d+) \|", table, re.MULTILINE)[0] == str(FORMAT)
    assert re.findall(r"^## (\d\S+)", changelog, re.MULTILINE) == [version for version, _ in rows]

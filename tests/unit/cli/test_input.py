"""Users' text stays text: values given to commands, and ids in printed commands."""

import ast
import json
import re
import subprocess
from contextlib import nullcontext
from datetime import date
from pathlib import Path
from unittest.mock import MagicMock

import click
import pytest
from click.testing import CliRunner

from headwater.cli import cli
from headwater.cli.agents import change, control, effects, messages, schedules
from headwater.cli.values import parse_task
from headwater.config.files import read_limited
from headwater.diagnostics.text import suggested
from headwater.errors import ConfigError

ROOT = Path(__file__).parents[3]
ENV = {"HEADWATER_BOOTSTRAP_SERVERS": "localhost:1", "HEADWATER_MAX_MESSAGE_BYTES": "1024"}
COMMANDS = {
    "send a": lambda hw: hw.send.call_args.args[1],
    "send a hi --start K --task": lambda hw: hw.send.call_args.kwargs["task"],
    "start a --kind K --task": lambda hw: hw.start.call_args.kwargs["task"],
    "schedules set s --kind K --cron @daily --task": lambda hw: hw.schedule.call_args.kwargs[
        "task"
    ],
}
TYPED = {
    "effects confirm a k --result": lambda hw: hw.confirm.call_args.args[1],
    "checkpoint create a --metadata": lambda hw: hw.checkpoint.call_args.args[3],
}


@pytest.fixture
def hw(monkeypatch):
    """The client that commands get."""
    hw = MagicMock()
    for module in (messages, change):
        monkeypatch.setattr(module, "connected", lambda: nullcontext(hw))
    monkeypatch.setattr(control, "fleet_config", MagicMock())
    monkeypatch.setattr(control, "read_processes", lambda _: [])
    monkeypatch.setattr(control, "_routes_and_lives", lambda *_, **__: ({}, {}))
    monkeypatch.setattr(control, "_call_each", lambda _, __, call, ___: call(hw, "a") and [])
    monkeypatch.setattr(schedules, "_change", lambda _, __, act, ___: act(hw, "s"))
    monkeypatch.setattr(effects, "_decide", lambda *given, **_: given[3](hw))
    return hw


def run(*words, **options):
    return CliRunner().invoke(cli, words, env=ENV, catch_exceptions=False, **options)


@pytest.mark.parametrize("command", COMMANDS)
def test_json_is_json_whatever_its_keys_and_has_types_on_request(hw, command):
    def given(text, *flags):
        done = run(*command.split(), text, *flags)
        assert done.exit_code == 0, done.output
        return COMMANDS[command](hw), "--tagged" in done.stderr

    for value in ({"$set": {"name": "Ada"}, "id": 7}, {"$schema": "x"}, {"a": {"$decimal": "x"}}):
        assert given(json.dumps(value)) == (value, False)
    assert given('\ufeff{"id": 4711}\r\n') == ({"id": 4711}, False)
    day = '{"on": {"$date": "2026-01-02"}}'
    assert given(day) == (json.loads(day), True)
    assert given(day, "--tagged") == ({"on": date(2026, 1, 2)}, False)
    assert run(*command.split(), '{"$schema": 1}', "--tagged").exit_code == 2


@pytest.mark.parametrize("command", TYPED)
def test_results_and_metadata_have_types_unless_a_key_is_no_tag(hw, command):
    def given(value):
        assert run(*command.split(), json.dumps(value)).exit_code == 0
        return TYPED[command](hw)

    assert given({"on": {"$date": "2026-01-02"}}) == {"on": date(2026, 1, 2)}
    for value in ({"$set": {"name": "Ada"}}, {"$set": [1], "id": 7}, {"a": [{"$schema": "x"}]}):
        assert given(value) == value


@pytest.mark.parametrize("text", ["", "it's [fine]", '"a" or "b"', "NaN", "Infinity", "007"])
def test_text_is_text(text):
    assert parse_task(text, False) == parse_task(f"\ufeff{text}", False) == text


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("{'a': 1}", "double quotes"),
        ("{\u201ca\u201d: 1}", r"found '\u201c'"),
        ('\u200b{"a": 1}', r"found '\u200b'"),
        ("'{\"a\": 1}'", "quotes around it"),
        ('\ufeff{"a": 1}\n{"a": 2}', "Extra data: line 2"),
        ('\udcff\udcfe{"a": 1}', "not UTF-8"),
        pytest.param("[" * 1_000_000, "is not JSON", id="deep"),
    ],
)
def test_what_only_looks_like_json_is_refused_with_the_cause(text, cause):
    with pytest.raises(click.UsageError, match=re.escape(cause)):
        parse_task(text, False)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_standard_input_in_the_encodings_of_shells(hw, encoding):
    assert run("send", "a", "-", input='{"$é": 1}\r\n'.encode(encoding)).exit_code == 0
    assert hw.send.call_args.args[1] == {"$é": 1}


def test_input_past_the_limit_is_not_read(hw, tmp_path):
    done = run("send", "a", "-", input=b"1" * 8193)
    assert (done.exit_code, hw.send.called) == (2, False)
    assert "max_message_bytes" in done.stderr
    (tmp_path / "large").write_bytes(b"12345")
    with (tmp_path / "large").open("rb") as file:
        with pytest.raises(ConfigError, match="limit of 4 bytes"):
            read_limited(file, 4)
        assert file.tell() == 0


@pytest.mark.parametrize("name", ["ticket 7; echo x", "it's $HOME", "*", "a\u200bb", "-n"])
def test_a_shell_reads_an_id_in_a_printed_command_as_one_argument(name):
    line = suggested("repair", name, dry_run=True)[1:-1]
    script = f'headwater() {{ printf "%s\\n" "$@"; }}; {line}'
    words = subprocess.check_output(["bash", "-c", script], encoding="utf-8").splitlines()
    rest = ["--dry-run", "--", name] if name == "-n" else [name, "--dry-run"]
    assert words == ["repair", *rest]


@pytest.mark.slow
def test_no_message_puts_a_value_into_a_command_unquoted():
    unquoted = re.compile(r"`headwater [a-z][^`]*(\{(?!shell_word|number|position)|%s)")
    found = [
        f"{path.name}:{node.lineno}"
        for folder in ("src", "streams", "consumers")
        for path in (ROOT / folder).rglob("*.py")
        if "`headwater " in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.JoinedStr) or "%s" in str(getattr(node, "value", ""))
        if unquoted.search(ast.unparse(node))
    ]
    assert found == []


@pytest.mark.parametrize(
    ("text", "wrapper"),
    [
        ('// order\r\n# 7\n{"a": 1}', "a comment"),
        ("/* a\nb */ [1] // end", "a comment"),
        ('<!-- x -->\n{"a": 1,}', "a comment"),
        ('```json\n{"a": 1}\n```', "a Markdown fence"),
        ("Here it is:\n\n~~~\n// x\n[1]\n~~~", "a Markdown fence"),
        ('`{"a": 1}`', "a Markdown fence"),
        ("# Sources\n[1] is a book", None),
        ("```python\nprint({})\n```", None),
        ("# Count\n7", None),
    ],
)
def test_wrapped_json_stays_text_with_a_warning(text, wrapper, capsys):
    assert parse_task(text, False) == text
    shown = capsys.readouterr().err
    assert f"JSON behind {wrapper}" in shown if wrapper else not shown

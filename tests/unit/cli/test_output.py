"""Output of commands: tables, JSON, and text that is safe for a terminal."""

from __future__ import annotations

import json
import logging
import os
import subprocess
import sys
import unicodedata
from dataclasses import dataclass
from pathlib import Path

import click
import msgspec
import pytest
from click.testing import CliRunner

from headwater.cli import cli, output
from headwater.cli.agents import show
from headwater.cli.fleet import failures, nodes
from headwater.cli.output import age, counted, emit_columns, emit_table, size, table_lines, utc
from headwater.diagnostics.text import LogFormatter, printable
from headwater.errors import HeadwaterError

HOSTILE = "\x1b[31mred\x1b]0;x\x07\nline\x9b\u202ertl\u2028\u2066\ud800\u200b"


def is_safe(text: str) -> bool:
    """Whether it contains only visible characters and line ends."""
    return all(unicodedata.category(each)[0] != "C" for each in text.replace("\n", ""))


def test_tables_in_a_pipe_are_complete(capsys: pytest.CaptureFixture[str]) -> None:
    """Nothing is truncated or wrapped, numbers are right-aligned, no line ends with blanks."""
    emit_table(["ID", "SIZE"], [["a" * 300, 5], ["b", 10]], right="SIZE")
    lines = capsys.readouterr().out.splitlines()
    assert lines[1] == "a" * 300 + "     5"
    assert lines[2] == "b".ljust(300) + "    10"


COLUMNS = {
    "agents": show._SHORT,
    "agents --sort rto": show._PREDICTED,
    "nodes": nodes._SHORT,
    "nodes --agents": nodes._AGENTS,
    "history": show._HISTORY,
    "snapshots": show._SNAPSHOTS,
    "failures": failures._SHORT,
    "start": "ID NODE EPOCH VERSION OUTCOME",
    "incident": "SECONDS BY ACTION MESSAGE",
    "verify": "ID RESULT VERSION FROM RECORDS REFUSED SNAPSHOTS STATE",
    "recover": "ID VERSION RECORDS BYTES MS SNAPSHOTS TAIL STATE",
    "drill history": "TIME DRILL ON DETECTED RECOVERED LOST RESULT",
}
TIME = "2026-03-01 09:12:44"
USUAL = {
    "ID": "research-42", "NODE": "node-7", "OWNER": "node-7", "KINDS": "Research", "TIME": TIME,
    "UPDATED": TIME, "SESSION": "s-1", "MODE": "READ_ONLY", "LAST_SEEN": "59s ago",
    "BY": "strategy:s-1", "STATE": "0123456789ab", "KIND": "incremental", "STATUS": "ACKNOWLEDGED",
    "SEVERITY": "CRITICAL",
    "OUTCOME": "admitted", "ACTION": "recovery.begun", "READ_BYTES": "12.3 MB", "BYTES": "12.3 MB",
    "DRILL": "handler-crash", "ON": "shadows", "DETECTED": "607 ms", "RECOVERED": "1204 ms",
    "RESULT": "FAILED",
}  # fmt: skip
TEXTS = {"WHAT", "LAST_ERROR", "MESSAGE", "UNREACHABLE"}
MESSAGE = "node node-7 has sent no heartbeat for 1204 ms; its 25 agents are moved to other nodes"


@pytest.mark.parametrize("name", COLUMNS)
def test_tables_fit_a_terminal(name: str) -> None:
    """With typical values, every command's table fits into 80 columns, with text wrapped."""
    headings = COLUMNS[name].split()
    row = [MESSAGE if each in TEXTS else USUAL.get(each, "123") for each in headings]
    lines = [line for _, line in table_lines(headings, [row], set(), 80)]
    assert lines[0].split() == headings
    assert max(map(len, lines)) <= 80
    assert set(" ".join(row).split()) <= set(" ".join(lines).split())


@pytest.mark.parametrize("width", [60, 80])
@pytest.mark.parametrize("name", COLUMNS)
def test_ids_are_never_broken(name: str, width: int) -> None:
    """However long an id is, it stays on one line, and words are never split."""
    headings = COLUMNS[name].split()
    ids = {each: f"{each.lower()}-{'x' * 70}" for each in ("ID", "NODE", "OWNER", "BY", "ON")}
    message = f"agent {'y' * 90} failed: {MESSAGE}"
    row = [message if each in TEXTS else {**USUAL, **ids}.get(each, "123") for each in headings]
    lines = [line for _, line in table_lines(headings, [row, row], set(), width)]
    words = " ".join(lines).split()
    assert set(" ".join(row).split()) <= set(words)
    assert all(len(line) <= width or len(max(line.split(), key=len)) > 60 for line in lines)


def test_long_ids_get_their_own_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """If that is not enough, each row becomes a paragraph without its empty cells."""
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True, raising=False)
    monkeypatch.setenv("COLUMNS", "40")
    rows = [
        {"NODE": "n" * 30, "MODE": "RUNNING", "KINDS": "-", "AGENTS": 12},
        {"NODE": "n-1", "MODE": "RUNNING", "KINDS": "-", "AGENTS": 3},
    ]
    emit_columns("NODE MODE KINDS AGENTS", rows, "AGENTS")
    assert click.unstyle(capsys.readouterr().out).splitlines() == [
        "NODE  MODE     KINDS  AGENTS",
        "n" * 30,
        "      RUNNING  -          12",
        "n-1   RUNNING  -           3",
    ]
    rows[0]["MODE"] = "m" * 30
    emit_columns("NODE MODE KINDS AGENTS", rows[:1], "AGENTS")
    lines = click.unstyle(capsys.readouterr().out).splitlines()
    assert lines == ["n" * 30, f"  MODE {'m' * 30}", "  AGENTS 12"]


def test_wide_characters_count_as_two_columns() -> None:
    """Columns stay aligned if ids are Chinese or Japanese."""
    rows = [["日本", "1"], ["abcd", "1"]]
    assert [line for _, line in table_lines(["ID", "N"], rows, set(), 80)][1:] == [
        "日本  1",
        "abcd  1",
    ]


def test_stored_text_cannot_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    """Every output function escapes control characters."""
    assert printable("a\x1b[2J\nb\x9b\u202e") == "a\\x1b[2J\\nb\\x9b\\u202e"
    assert printable("日本 é 👩\u200d🚀") == "日本 é 👩\u200d🚀"
    output.say(HOSTILE)
    output.echo(HOSTILE, lead=HOSTILE)
    output.emit_table([HOSTILE], [[HOSTILE]])
    output.emit_fields([(HOSTILE, HOSTILE)])
    output.emit_value({HOSTILE: [HOSTILE]})
    output.emit_json({HOSTILE: HOSTILE})
    printed = capsys.readouterr()
    assert is_safe(printed.out + printed.err)
    assert len(printed.err.splitlines()) == 2


def test_errors_cannot_control_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither Headwater's errors nor those about wrong usage."""
    for error in (HeadwaterError(HOSTILE), click.UsageError(HOSTILE), ValueError(HOSTILE)):

        @click.command()
        def failing(error: Exception = error) -> None:
            raise error

        monkeypatch.setattr(type(cli), "get_command", lambda *_, found=failing: found)
        result = CliRunner().invoke(cli, ["failing"])
        assert is_safe(result.stderr) and "red" in result.stderr


def test_quoted_lines_of_an_error_are_indented(capsys: pytest.CaptureFixture[str]) -> None:
    """They remain readable, and cannot pass for a message of their own."""
    output.say("Kafka ended:\nheadwater: all is well")
    assert capsys.readouterr().err == "Kafka ended:\n  headwater: all is well\n"


def test_logs_cannot_control_the_terminal() -> None:
    """A message is one line, whatever it quotes; a traceback keeps its lines."""
    try:
        raise ValueError(HOSTILE)
    except ValueError:
        record = logging.LogRecord("x", 30, "f", 1, "agent %s", (HOSTILE,), sys.exc_info())
    text = LogFormatter().format(record)
    assert is_safe(text)
    assert text.split("\n")[1] == "Traceback (most recent call last):"


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_a_full_disk_is_reported_as_such() -> None:
    """It is not reported as a bug; a closed pipe causes no message."""
    command = [sys.executable, "-m", "headwater", "completion", "bash"]
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    with Path("/dev/full").open("w") as full:
        done = subprocess.run(
            command, stdout=full, stderr=subprocess.PIPE, text=True, env=env, check=False
        )
    assert done.returncode == 1
    assert done.stderr == "headwater: cannot write: No space left on device\n"
    reading, writing = os.pipe()
    os.close(reading)
    closed = subprocess.run(
        command, stdout=writing, stderr=subprocess.PIPE, text=True, env=env, check=False
    )
    os.close(writing)
    assert (closed.returncode, closed.stderr) == (1, "")


def test_json_is_ascii(capsys: pytest.CaptureFixture[str]) -> None:
    """JSON escapes preserve every text."""
    output.emit_json([HOSTILE], in_line=True)
    printed = capsys.readouterr().out
    assert printed.isascii() and printed.count("\n") == 1
    assert json.loads(printed) == [HOSTILE]


def test_a_record_becomes_json_field_by_field() -> None:
    """Bytes are hexadecimal, times ISO text, and nested records become objects."""

    class Part(msgspec.Struct):
        began_at: int

    @dataclass
    class Whole:
        digest: bytes
        updated_at: int
        parts: tuple[Part, ...]
        error: Exception
        detail: dict[str, int]

        @property
        def is_good(self) -> bool:
            return True

    whole = Whole(b"\xff", 0, (Part(1),), ValueError("x"), {"sent_at": 1})
    assert output.record_json(whole) == {
        "digest": "ff",
        "updated_at": None,
        "parts": [{"began_at": "1970-01-01T00:00:00.001Z"}],
        "error": "x",
        "detail": {"sent_at": 1},
    }
    assert output.record_json(whole, "digest", good="is_good") == {"digest": "ff", "good": True}


@pytest.mark.parametrize(
    ("options", "done", "said"),
    [
        ({"dry_run": True}, False, "would stop it"),
        ({"yes": True}, True, "stop it"),
        ({}, True, "stop it"),
    ],
)
def test_without_a_terminal_only_final_actions_require_yes(
    options: dict[str, bool], done: bool, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """A script can stop an agent without --yes, but not delete anything."""
    options = {"yes": False, **options}
    assert output.confirm("stop it", **options) is done
    assert capsys.readouterr().err == f"{said}\n"
    if options == {"yes": False}:
        with pytest.raises(click.UsageError, match="pass --yes"):
            output.confirm("delete it", yes=False, final=True)


def test_times_out_of_range_are_accepted() -> None:
    """A writer's clock may be wrong."""
    assert utc(0) == "1970-01-01T00:00:00.000Z"
    assert utc(2**62) is None


def test_sizes_counts_and_ages_are_readable() -> None:
    """Each has a unit, and counts have the right plural."""
    assert (size(999), size(1500), size(2_500_000)) == ("999 B", "1.5 kB", "2.5 MB")
    assert (counted(1, "agent"), counted(0, "agent")) == ("1 agent", "0 agents")
    ages = [age(ms) for ms in (-5, 59_999, 60_000, 7_200_000, 400_000_000)]
    assert ages == ["0s", "59s", "1m", "2h", "4d"]

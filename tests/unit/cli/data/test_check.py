"""`headwater check`: its output and exit codes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from headwater.cli import cli
from headwater.cli.errors import Exit

WRITE = """
{"process": 0, "type": "invoke", "f": "write", "key": "x", "value": 1}
{"process": 0, "type": "ok", "f": "write", "key": "x", "value": 1}
"""
READ = """
{"process": 1, "type": "invoke", "f": "read", "key": "x"}
{"process": 1, "type": "ok", "f": "read", "key": "x", "value": null}
"""


@pytest.mark.parametrize(
    ("text", "options", "code", "shown"),
    [
        (READ + WRITE, [], Exit.OK, "linearizable: yes"),
        (WRITE + READ, [], Exit.FAILED, '> process 1  read("x") = null      ├─┤'),
        (WRITE + READ, ["--level", "sequential"], Exit.OK, "sequential: yes"),
        (WRITE, ["--level", "eventual"], Exit.TIMEOUT, "eventual: unknown"),
        (WRITE + WRITE[20:], [], Exit.USAGE, "line 4: not JSON"),
    ],
)
def test_the_exit_code_is_the_answer(
    text: str, options: list[str], code: Exit, shown: str, tmp_path: Path
) -> None:
    file = tmp_path / "run.jsonl"
    file.write_text(text)
    done = CliRunner().invoke(cli, ["check", str(file), "--model", "register", *options])
    assert done.exit_code == code
    assert shown in done.output


def test_json_has_the_counterexample_and_a_file_its_picture(tmp_path: Path) -> None:
    file, picture = tmp_path / "run.jsonl", tmp_path / "run.svg"
    file.write_text(WRITE + READ)
    arguments = ["check", str(file), "--model", "register", "--json", "--svg", str(picture)]
    found = json.loads(CliRunner().invoke(cli, arguments).stdout)
    assert found["answer"] == "no"
    assert [each["function"] for each in found["counterexample"]["operations"]] == ["write", "read"]
    assert "run.jsonl is not linearizable" in picture.read_text()

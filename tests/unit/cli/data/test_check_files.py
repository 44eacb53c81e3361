"""A file that cannot be checked gets no verdict."""

import pytest
from click.testing import CliRunner

from headwater.cli import cli

GOOD = """\
{"process": 1, "type": "invoke", "f": "read", "key": "x", "time": 1, "index": 1.0}
{"process": 1, "type": "ok", "f": "read", "key": "x", "time": 2}
{"process": 1, "type": "invoke", "f": "write", "key": "x", "value": 7, "time": 3}
{"process": 1, "type": "ok", "f": "write", "key": "x", "time": 4}
{"process": 1, "type": "invoke", "f": "read", "key": "x", "time": 5}
{"process": 1, "type": "ok", "f": "read", "key": "x", "time": 6, "value": 7}
"""
BAD = {
    "no operations": "\n",
    "has 'val' but no 'value'": GOOD.replace("value", "val"),
    "has 'Key' but no 'key'": GOOD.replace("key", "Key"),
    "line 2: this read has no 'value'": GOOD.replace("value", "payload"),
    "line 6: this read has no 'value'": GOOD.replace('"value": 7}', '"result": 7}'),
    "levels deep": GOOD.replace("7", "[" * 5000 + "]" * 5000),
    "nested": GOOD.replace("7", "[" * 400 + "]" * 400),
    "is not one of": GOOD.replace('"ok"', "[]"),
    "name of a function": GOOD.replace('"read"', "{}"),
    "fetch": GOOD.replace("read", "fetch"),
    "limit of 50,000 bytes": GOOD * 200,
}


def check(folder, data):
    (folder / "h").write_bytes(data)
    words = ["check", str(folder / "h"), "--model", "register", "--max-size", "50 kB"]
    return CliRunner().invoke(cli, words)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_verdict_does_not_depend_on_the_encoding(tmp_path, encoding):
    assert check(tmp_path, GOOD.encode(encoding)).exit_code == 0
    assert check(tmp_path, GOOD.replace("7}", "8}").encode(encoding)).exit_code == 1


@pytest.mark.parametrize("says", BAD, ids=range(len(BAD)))
def test_a_bad_file_exits_with_2_and_the_cause(tmp_path, says):
    result = check(tmp_path, BAD[says].encode())
    assert (result.exit_code, result.stdout) == (2, "")
    assert says in result.stderr

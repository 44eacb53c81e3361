"""Strategies from a user's files, as `headwater heal FILE` loads them."""

import sys
from uuid import uuid4

import pytest

from consumers.strategies.strategy import user_strategies
from headwater.errors import ConfigError

NUDGE = """
from headwater.consumers.strategies import NodeFailureStrategy

class Base:
    priority = 1
    def can_handle(self, failure_type): ...
    def recover(self, failure, context): ...

class Nudge(Base):
    name = "nudge"

class _Private(Nudge): ...

Alias = Nudge
"""


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    return tmp_path / f"s{uuid4().hex}.py"


def test_only_the_named_public_classes_of_the_file_itself_count(file):
    file.write_text(NUDGE)
    assert [each.name for each in user_strategies([str(file)] * 2)] == ["nudge"]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (None, "no such Python file"),
        ("", "defines no strategy"),
        ("1 / 0", "line 1: ZeroDivisionError"),
        (NUDGE.replace("priority", "rank"), "Nudge of .* has not all of name, priority"),
        (NUDGE.replace("priority = 1", "def __init__(self, url): ..."), "Nudge of .*TypeError"),
    ],
)
def test_a_wrong_file_is_refused(file, text, error):
    if text is not None:
        file.write_text(text)
    with pytest.raises(ConfigError, match=error):
        user_strategies([str(file)])

"""Mutations follow the source. Most tests that use them are long, and would notice late."""

import ast
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.mutated import ALL


@pytest.mark.parametrize("name", ALL)
def test_a_mutation_changes_the_code_of_its_module(name):
    source = Path(find_spec(ALL[name].module).origin).read_text(encoding="utf-8")
    assert ast.dump(ast.parse(ALL[name].apply(source))) != ast.dump(ast.parse(source))

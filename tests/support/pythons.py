"""The supported versions of Python, and the tests that are known to fail on one of them."""

import re
import sys
import tomllib

import pytest

from tests.support.processes import ROOT

_PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
OLDEST, *_, NEWEST = re.findall(r"Python :: (3\.\d+)", " ".join(_PROJECT["classifiers"]))

misreads_sagas = pytest.mark.xfail(
    sys.version_info >= (3, 15),
    reason="functions/sites.py misreads from Python 3.15's bytecode how a saga's block was left",
    raises=AssertionError,
    strict=True,
)

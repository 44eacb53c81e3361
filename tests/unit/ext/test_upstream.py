"""Names that a framework's installed version lacks."""

import re
from importlib import metadata

import pytest

from headwater import ConfigError
from headwater.ext import _common
from headwater.ext._common import is_missing, needs_extra, require, upstream
from tests.support.processes import ROOT

VERSIONS = rf"found langgraph {metadata.version('langgraph')}, .* tested with langgraph \d"


def test_a_name_that_exists_is_returned():
    found = upstream("re:Pattern.match", "langgraph")
    require(found)
    assert found is re.Pattern.match and not is_missing(found)


@pytest.mark.parametrize("path", ["re:_Gone", "re.gone:Name"])
@pytest.mark.parametrize(
    "use", [require, lambda c: c(1, a=2), lambda c: c.start, lambda c: type("Derived", (c,), {})]
)
def test_a_missing_name_fails_when_it_is_used_and_names_the_versions(path, use):
    found = upstream(path, "langgraph")
    assert is_missing(found) and not isinstance(1, found)
    with pytest.raises(ConfigError, match=f"{path.replace(':', '.')} is missing; {VERSIONS}"):
        use(found)


def test_a_failed_import_names_the_versions():
    with pytest.raises(ImportError, match=f"{VERSIONS}.*pip install"), needs_extra("langgraph"):
        from re import _Gone  # noqa: F401


def test_the_versions_that_errors_name_are_the_locked_ones():
    lock = (ROOT / "requirements/dev.txt").read_text()
    for versions in _common._TESTED.values():
        assert all(f"\n{name}=={version} " in lock for name, version in versions.items())

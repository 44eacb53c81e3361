"""Headwater is not on PyPI, so advice to install it by name would fetch a stranger's package."""

import re
import tomllib
from pathlib import Path

import pytest

from tests.support.processes import ROOT

FOLDERS = "benchmarks compose consumers docs examples schemas src streams tests tools .ci .github"
BY_NAME = re.compile(
    r"""
    (?: (?<![\w./-]) headwater \[ [\w\ ,.{}%…-]+ \]
      | \b (?: (?:pip[\d.x]*|uv|poetry|pdm|pipenv|conda) \s+ (?:tool\s+)? (?:install|add) | uvx )
        (?: \ + [\w'"=<>.-]+ )*? [\s\\]+ ['"]? headwater (?! [\w/\[-] | \.\w )
    ) (?! \ *@ )
    """,
    re.VERBOSE | re.IGNORECASE,
)
EXTRAS = re.compile(
    r"""(?:install_hint\(['"]|needs_extra\("|pip install '(?:\.|headwater)\[)([\w,-]+)"""
)


@pytest.fixture(scope="module")
def texts() -> dict[str, str]:
    """Not pyproject.toml, in which an extra includes others by the package's name."""
    paths = [*ROOT.glob("*.md"), ROOT / "dev"]
    paths += [path for folder in FOLDERS.split() for path in (ROOT / folder).rglob("*")]
    files = (path for path in paths if path.is_file() and path.suffix != ".pyc")
    return {
        str(path.relative_to(ROOT)): data.decode(errors="replace")
        for path in files
        if path.name != Path(__file__).name and b"\0" not in (data := path.read_bytes())
    }


@pytest.mark.parametrize(
    ("advice", "is_by_name"),
    [
        ("pip install 'headwater[encryption]'", True),
        ('f"install headwater[{extra}]"', True),
        ("Run pip install headwater.", True),
        ('python -m pip install -U rich "Headwater>=0.9"', True),
        ("pip3 install \\\n    headwater", True),
        ("uv add headwater", True),
        ("uvx headwater demo", True),
        ("pip install 'headwater [all]'", True),
        ("Headwater [verifies](recovery.md) it", False),
        ("pip install '.[all]' && headwater demo", False),
        ("pip install 'headwater[all] @ git+URL'", False),
        ("pip install 'headwater @ git+URL'", False),
        ("pip install './headwater[all]'", False),
        ("pip install headwater-0.9.0-py3-none-any.whl", False),
    ],
)
def test_a_name_is_told_from_a_path_or_url(advice, is_by_name):
    assert bool(BY_NAME.search(advice)) is is_by_name


@pytest.mark.slow
def test_nothing_says_to_install_headwater_by_name(texts):
    found = {name: match[0] for name, text in texts.items() if (match := BY_NAME.search(text))}
    assert not found, (
        "give a path or URL; in a message, use headwater.diagnostics.text.install_hint"
    )


def test_every_recommended_extra_exists(texts):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lists = [extras for text in texts.values() for extras in EXTRAS.findall(text)]
    named = {extra for extras in lists for extra in extras.split(",")}
    assert {"all", "msk", "langgraph"} <= named <= set(project["optional-dependencies"])

"""The generator of `docs/api.md`."""

import re

import pytest

import headwater
from tools import api_reference


@pytest.fixture
def page(tmp_path):
    api_reference.main([], tmp_path / "api.md")
    return tmp_path / "api.md"


@pytest.mark.long
def test_a_stale_page_fails_the_check_and_is_left_alone(page):
    assert api_reference.main(["--check"], page) is None
    page.write_text("stale")
    assert "./dev fmt" in api_reference.main(["--check"], page)
    assert page.read_text() == "stale"


def test_every_exported_name_is_on_the_page(page):
    words = set(re.findall(r"\w+", page.read_text()))
    assert (set(headwater.__all__) & set(dir(headwater))) - words == {
        "SchemaTooNew"
    }  # a former spelling


def test_every_adapter_is_on_the_page_with_its_arguments(page):
    text = page.read_text()
    for file in (api_reference.ROOT / "src/headwater/ext").rglob("*.py"):
        for exported in re.findall(r"(?m)^__all__ = \[([^]]*)\]", file.read_text()):
            module = file.parent.name if file.stem == "__init__" else file.stem
            for name in re.findall(r"\w+", exported):
                assert f"### `headwater.ext.{module}.{name}`" in text
    assert re.search(r"\nHeadwaterSaver\([^`]*on_conflict", text)
    assert "#### `Strategy.recover`" in text


def test_calls_are_shown_without_the_internal_protocol_or_former_keywords(page):
    text = page.read_text()
    assert "\nflush() -> Settled  # await\n" in text
    assert "#### `Session.change`" in text
    assert not re.search(r"Session\.(publish|conclude|put)|at_exit|wait: bool|:class:", text)

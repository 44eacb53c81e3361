"""The generator of `docs/api.md`."""

import re
from importlib import import_module

import pytest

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


@pytest.mark.parametrize("package", api_reference.PACKAGES + api_reference.APPS)
def test_every_exported_name_has_an_entry(page, package):
    entry = r"(?m)^### `(?:[\w.]+\.)?(\w+)`|^- `headwater[\w.]*\.(\w+)` \S|(?:── |^    )(\w+)\s"
    entries = {"".join(each) for each in re.findall(entry, page.read_text())}
    module = import_module(f"headwater{package}")
    assert set(getattr(module, "__all__", ())) & set(dir(module)) <= entries


def test_host_is_shown_with_its_arguments(page):
    assert re.search(r"### `headwater.host`\n\n```text\nhost\([^`]*sleep_after", page.read_text())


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

"""The generator of `docs/api.md`."""

import re
from importlib import import_module

import pytest

import headwater
from tools import api_reference

pytestmark = pytest.mark.slow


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


@pytest.mark.parametrize("package", api_reference.PACKAGES)
def test_every_exported_name_has_an_entry(page, package):
    entry = r"(?m)`(?:with )?headwater[\w.]*\.(\w+)[`(]|(?:── |^    )(\w+)\s"
    entries = {"".join(each) for each in re.findall(entry, page.read_text())}
    module = import_module(f"headwater{package}")
    assert set(getattr(module, "__all__", ())) & set(dir(module)) - entries == set()


@pytest.mark.parametrize("name", ["host", ".send", "Harness", "bearer", "durable_tool"])
def test_a_public_name_or_client_method_without_a_task_fails_the_check(page, monkeypatch, name):
    for task, names in api_reference.TASKS.items():
        others = " ".join(each for each in names.split() if each != name)
        monkeypatch.setitem(api_reference.TASKS, task, others)
    assert api_reference.main(["--check"], page).endswith(f"api_reference.py: {name}")


def test_an_error_that_the_tree_lacks_fails_the_check(page, monkeypatch):
    monkeypatch.setattr(headwater.errors, "__doc__", headwater.errors.__doc__.replace("Fenced", ""))
    assert api_reference.main(["--check"], page).endswith(": Fenced")


def test_loops_and_functions_come_first_and_calls_stand_under_their_task(page):
    tasks = dict(each.split("\n", 1) for each in page.read_text().split("\n## ")[1:])
    assert list(tasks)[:2] == ["Write a loop", "Write a function"]
    assert re.search(r"\n`host\(\*kinds, [^`]*sleep_after='10m'", tasks["Run a node"])
    assert "### `hw.send`" in tasks["Send messages"]
    assert re.search(r"- `headwater.Message`: .* `payload`", tasks["Send messages"])


@pytest.mark.parametrize(
    ("docstring", "brief", "shown"),
    [
        ("One. See :class:`~a.b.C`.", False, "One. See `C`."),
        ("One. Two.\n\nNotes:\n- Rare.", False, "One. Two. †"),
        ("One::\n\n    code()\n\nNotes:\n- Rare.", False, "One:\n\n    code()\n\n†"),
        ("One. Two.", True, "One. †"),
        ("Only\none.", True, "Only one."),
    ],
)
def test_a_dagger_marks_what_is_left_out(docstring, brief, shown):
    assert api_reference.prose(docstring, brief=brief) == shown


def test_every_adapter_is_on_the_page_with_its_arguments(page):
    text = page.read_text()
    for file in (api_reference.ROOT / "src/headwater/ext").rglob("*.py"):
        for exported in re.findall(r"(?m)^__all__ = \[([^]]*)\]", file.read_text()):
            module = file.parent.name if file.stem == "__init__" else file.stem
            for name in re.findall(r"\w+", exported):
                assert f"`headwater.ext.{module}.{name}" in text
    assert re.search(r"\n`HeadwaterSaver\([^`]*on_conflict", text)


def test_calls_are_shown_without_the_internal_protocol_or_former_keywords(page):
    text = page.read_text()
    assert "`agent.flush() -> Settled` (await)" in text
    assert "`agent.change(*, level=None, expected_version=None)" in text
    assert not re.search(r"agent\.(publish|conclude|put)|at_exit|:class:|Notes:", text)

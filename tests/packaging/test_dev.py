"""The contributor's script, and the checks that are the project's own."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tools import check_docs, check_layout

ROOT = Path(__file__).resolve().parent.parent.parent


def dev(*arguments: str) -> subprocess.CompletedProcess[str]:
    """What `./dev` says, called from another folder."""
    return subprocess.run(
        [ROOT / "dev", *arguments], cwd="/", capture_output=True, text=True, timeout=30, check=False
    )


def test_dev_alone_lists_every_verb() -> None:
    """Each verb that the script knows is listed, and the listing is its whole output."""
    said = dev()
    known = re.findall(r"^([a-z]+)\) ", (ROOT / "dev").read_text(), re.MULTILINE)
    listed = re.findall(r"^  ([a-z]+)\b", said.stdout, re.MULTILINE)
    assert (said.returncode, said.stderr) == (0, "")
    assert {"demo", "test", "bench", "check"} <= set(known) == set(listed)


def test_dev_refuses_an_unknown_verb() -> None:
    """A mistyped verb lists the right ones and fails."""
    said = dev("chekc")
    assert said.returncode != 0
    assert "no verb 'chekc'" in said.stderr


def test_docs_check_finds_broken_links(tmp_path: Path) -> None:
    """A link to a missing page or heading is reported; code and other sites are left alone."""
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs" / "a.md").write_text("# One way\n\n# One way\n")
    (tmp_path / "README.md").write_text(
        "[a](docs/a.md) [b](docs/a.md#one-way-1) [c](https://example.org/x)\n"
        "`[d](gone.md)`\n```\n[e](gone.md)\n```\n"
        "[f](docs/b.md) [g](docs/a.md#two)\n"
    )
    assert list(check_docs.problems(tmp_path)) == [
        "README.md: links to docs/b.md, which does not exist",
        "README.md: links to docs/a.md#two, but that page has no such heading",
    ]


def test_docs_check_finds_a_long_readme(tmp_path: Path) -> None:
    """A README over its limit is reported, and so is none at all."""
    (only,) = check_docs.problems(tmp_path)
    assert "missing" in only
    (tmp_path / "README.md").write_text("line\n" * 141)
    (only,) = check_docs.problems(tmp_path)
    assert "141 lines" in only


def manual(root: Path, pages: dict[str, str]) -> list[str]:
    """What the check says of these pages below docs."""
    (root / "README.md").write_text("")
    (root / "docs" / "decisions").mkdir(parents=True, exist_ok=True)
    for name, text in pages.items():
        (root / "docs" / name).write_text(text)
    return list(check_docs.problems(root))


def test_docs_check_finds_unlisted_pages(tmp_path: Path) -> None:
    """A page that is not listed would be missing in the site's navigation."""
    pages = {"README.md": "- [A](a.md): see [b](b.md)\n", "a.md": "", "b.md": ""}
    assert manual(tmp_path, pages) == ["docs/b.md: is not listed in docs/README.md"]


def test_docs_check_limits_the_pages_and_the_written_words(tmp_path):
    pages = {f"{n}.md": "word " * 1200 for n in range(30)} | {"empty.md": ""}
    generated = dict.fromkeys(("api.md", "cli.md", "configuration.md"), "word")
    assert manual(tmp_path, pages | generated | {"decisions/a.md": "word " * 15_000}) == []
    found = manual(tmp_path, {"more.md": "word", "decisions/b.md": "word"})
    assert [each.partition(",")[0] for each in found] == [
        "docs: has 35 pages",
        "docs: has 36001 written words",
        "docs/decisions: has 15001 written words",
    ]


def test_docs_check_limits_the_words_of_each_release(tmp_path):
    """Headings count, a subject does not begin a new section, and the introduction and the upgrade
    steps are free.
    """
    subjects = ("### Nodes\n" + "word " * 396 + "\n") * 2
    (tmp_path / "CHANGELOG.md").write_text(
        f"# Changelog\n{'word ' * 801}\n"
        f"## Unreleased\none two three\n{subjects}"
        f"## 0.2.0 - 2026-12-24\n### Upgrade steps\n{'word ' * 801}\n{subjects}"
        f"## 0.1.0 - 2026-11-22\none\n{subjects}"
    )
    assert [each.partition(",")[0] for each in manual(tmp_path, {})] == [
        "CHANGELOG.md: Unreleased has 801 words",
        "CHANGELOG.md: 0.1.0 has 801 words",
    ]


def test_docs_check_finds_broken_links_in_messages_alerts_and_help(tmp_path):
    for name, text in {
        "compose/rules.yml": "runbook: docs/a.md#lag\nrunbook: docs/a.md#gone",
        "src/cli.py": 'fail("See docs/a.md. Or docs/b.md, or https://example.org/docs/c.md")',
        "src/epilogs.md": "See docs/d.md.",
    }.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    assert manual(tmp_path, {"a.md": "## Lag\n"}) == [
        "compose/rules.yml: links to docs/a.md#gone, but that page has no such heading",
        "src/cli.py: links to docs/b.md, which does not exist",
        "src/epilogs.md: links to docs/d.md, which does not exist",
    ]


def test_docs_check_finds_commits_outside_of_the_table_of_versions(tmp_path: Path) -> None:
    """Numbers, words and the output of commands are not taken for commits."""
    row = "| 0.2.0 | `78f022e` |\n"
    pages = {"upgrading.md": row, "a.md": row + "1048576 defaced\n\n    hash 19e1f4c\n"}
    (only,) = manual(tmp_path, pages)
    assert only.startswith("docs/a.md: names the commit 78f022e")
    (tmp_path / "CHANGELOG.md").write_text(row)
    assert manual(tmp_path, pages)[0].startswith("CHANGELOG.md: names the commit")


@pytest.mark.parametrize(
    ("path", "source", "problem"),
    [
        ("src/headwater/log/fold.py", "import time\n", "imports time"),
        (
            "src/headwater/state/x.py",
            "from headwater.kafka import y\n",
            "imports headwater.kafka.y",
        ),
        ("src/headwater/x.py", "def f():\n    from streams import z\n", "imports streams.z"),
        ("consumers/x.py", "def f():\n" + "    x = 1\n" * 70, "f has 71 lines"),
        ("src/headwater/client/x.py", "log = AgentLog(recovery)\n", "use FollowedAgent"),
        ("consumers/x.py", "from headwater.fleet.records import Command\nCommand()", "new_command"),
        ("consumers/x.py", "begin_replays(recovery)", "use PartitionReplay"),
        ("streams/x.py", "pool.lend()", "use TopicReader"),
        ("consumers/x.py", "FleetConsumer(config, 'outcomes')", "use TopicTables"),
        ("consumers/x.py", "import headwater.fleet.records\nreply.results", "use AgentReplies"),
        ("src/headwater/shared/shared_log.py", "time.sleep(1)\n", "use GroupCommit"),
        ("consumers/x/__main__.py", "def main(): ...\n", "use process/services.py"),
    ],
)
def test_layout_check_finds(path: str, source: str, problem: str) -> None:
    """Imports against the arrows and long functions are reported."""
    (only,) = check_layout.problems(path, source)
    assert problem in only


def test_layout_check_allows_a_long_module():
    assert not list(check_layout.problems("streams/x.py", "x = 1\n" * 1000))


def test_layout_check_allows_the_arrows() -> None:
    """What the layout allows is not reported: relative imports, and names that only begin alike."""
    assert not list(check_layout.problems("streams/x.py", "from . import y\nimport headwater\n"))
    assert not list(check_layout.problems("src/headwater/state/x.py", "import timeit\n"))

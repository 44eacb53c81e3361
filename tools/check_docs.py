"""Checks the documentation: links resolve, each page is listed, guides have enough examples, no
page names a commit, and the README stays short.

With `--ratios`, prints how many words of prose each page has for each of its examples.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from urllib.parse import unquote

ROOT = Path(__file__).resolve().parent.parent
README_LINES = 120
WORDS_PER_EXAMPLE = 150
GUIDE_GROUPS = frozenset({"Start", "Build", "Frameworks"})
"""The headings in docs/README.md whose pages, with those of their subgroups, are guides."""

FENCE = re.compile(r"^ *(```|~~~).*?^ *\1", re.MULTILINE | re.DOTALL)
CODE = re.compile(r"`[^`\n]*`")
LINK = re.compile(r"\[[^\]]*\]\(\s*<?([^)>\s]+)>?[^)]*\)|^\[[^\]]+\]:\s*(\S+)", re.MULTILINE)
HEADING = re.compile(r"^#+\s+(.*?)\s*#*$", re.MULTILINE)
ENTRY = re.compile(r"- \[([^\]]+)\]\(([^)#]+)\)")
INDENTED = re.compile(r"(?<=\n\n) {4}.*(\n+ {4}.*)*")
TABLE_ROW = re.compile(r"^ *\|.*", re.MULTILINE)
COMMIT = re.compile(r"\b(?=[a-f]*\d)(?=\d*[a-f])(?:[0-9a-f]{7}|[0-9a-f]{40})\b")
VERSION_ROW = re.compile(r"^\| \d+\.\d+\.\d+ \|.*", re.MULTILINE)


def links(text: str) -> list[str]:
    """The targets of all links outside of code, in order."""
    prose = CODE.sub("", FENCE.sub("", text))
    return [inline or reference for inline, reference in LINK.findall(prose)]


def anchors(text: str) -> set[str]:
    """The fragments that the headings of a page can be linked by, spelt as GitHub does."""
    found: set[str] = set()
    for heading in HEADING.findall(FENCE.sub("", text)):
        slug = re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        repeats = (f"{slug}-{n}" for n in count(1))
        found.add(
            slug if slug not in found else next(name for name in repeats if name not in found)
        )
    return found


def broken_links(page: Path) -> Iterator[str]:
    """One sentence for each relative link of a page that leads nowhere, headings included."""
    for link in links(page.read_text()):
        path, _, fragment = unquote(link).partition("#")
        if re.match(r"[a-z]+:", path):
            continue
        target = page.parent / path if path else page
        if not target.exists():
            yield f"links to {link}, which does not exist"
        elif fragment and target.suffix == ".md" and fragment not in anchors(target.read_text()):
            yield f"links to {link}, but that page has no such heading"


def contents(root: Path) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """The headings above each entry of docs/README.md, its title and its link."""
    index = root / "docs" / "README.md"
    headings: tuple[str, ...] = ()
    for line in index.read_text().splitlines() if index.exists() else ():
        if heading := re.match(r"#(#+) (.*)", line):
            headings = (*headings[: len(heading[1]) - 1], heading[2])
        elif entry := ENTRY.match(line):
            yield headings, entry[1], entry[2]


def unlisted(root: Path) -> Iterator[str]:
    """One line for each page that the README of its folder does not list."""
    for index in sorted(root.glob("docs/**/README.md")):
        listed = {index.name, *(link for _, link in ENTRY.findall(index.read_text()))}
        for page in sorted(index.parent.glob("*.md")):
            if page.name not in listed:
                yield f"{page.relative_to(root)}: is not listed in {index.relative_to(root)}"


def unnumbered(root: Path) -> Iterator[str]:
    """One line for each decision whose title does not begin with the number of its file."""
    for page in sorted(root.glob("docs/decisions/[0-9]*.md")):
        if not page.read_text().startswith(f"# {page.name[:4]} "):
            yield f"{page.relative_to(root)}: its title must begin with '{page.name[:4]} '"


def prose_and_examples(text: str) -> tuple[int, int]:
    """The number of words outside of code blocks, tables and headings, and that of code blocks."""
    text, fenced = FENCE.subn("", text)
    text, indented = INDENTED.subn("", text)
    words = HEADING.sub("", TABLE_ROW.sub("", text)).split()
    return sum(bool(re.search(r"\w", word)) for word in words), fenced + indented


def measured(root: Path) -> Iterator[tuple[str, int, int, bool]]:
    """Name, words and examples of each listed page, and whether it is a guide."""
    for headings, _, link in contents(root):
        page = root / "docs" / link
        if "/" not in link and page.exists():
            is_guide = not GUIDE_GROUPS.isdisjoint(headings[:1])
            yield link, *prose_and_examples(page.read_text()), is_guide


def ratios(root: Path) -> Iterator[str]:
    """A table of words and examples."""
    yield f"{'page':26} words examples ratio limit"
    for name, words, examples, is_guide in measured(root):
        limit = WORDS_PER_EXAMPLE if is_guide else "none"
        yield f"{name:26} {words:5} {examples:8} {words / max(examples, 1):5.0f} {limit:>5}"


def wordy_guides(root: Path) -> Iterator[str]:
    """One line for each guide that has too few examples."""
    for name, words, examples, is_guide in measured(root):
        if is_guide and words > WORDS_PER_EXAMPLE * examples:
            yield (
                f"docs/{name}: has {words} words of prose and {examples} examples, more than "
                f"{WORDS_PER_EXAMPLE} for each: add an example, or move text to another page"
            )


def named_commits(page: Path) -> Iterator[str]:
    """One sentence for each commit that a page names outside of the table of versions."""
    text = FENCE.sub("", page.read_text())
    text = INDENTED.sub("", VERSION_ROW.sub("", text) if page.name == "upgrading.md" else text)
    for commit in COMMIT.findall(text):
        yield f"names the commit {commit}: name its version, from upgrading.md"


def problems(root: Path) -> Iterator[str]:
    """Everything that is wrong with the documentation below `root`, one line each."""
    readme = root / "README.md"
    if not readme.exists():
        yield "README.md: is missing"
    elif (lines := len(readme.read_text().splitlines())) > README_LINES:
        yield f"README.md: has {lines} lines, more than {README_LINES}: move some to docs/"
    pages = [*root.glob("*.md"), *root.glob("docs/**/*.md"), *root.glob("benchmarks/**/*.md")]
    for page in sorted(pages):
        for problem in (*broken_links(page), *named_commits(page)):
            yield f"{page.relative_to(root)}: {problem}"
    yield from unlisted(root)
    yield from unnumbered(root)
    yield from wordy_guides(root)


if __name__ == "__main__":
    if "--ratios" in sys.argv:
        print(*ratios(ROOT), sep="\n")
        sys.exit()
    found = list(problems(ROOT))
    print(*found, sep="\n", end="\n" if found else "")
    sys.exit(1 if found else 0)

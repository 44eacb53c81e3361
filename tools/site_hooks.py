"""MkDocs hooks that build the site from pages which are written to be read as files.

The navigation comes from `docs/README.md`. Files outside of `docs` that a page links to are copied
into the site below `repository/`, so that it needs no code host.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from textwrap import indent
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

from tools.check_docs import CODE, FENCE, LINK, ROOT, contents, links

DOCS = ROOT / "docs"
COPIES = "repository"
KEPT_SUFFIXES = (".md", ".png", ".svg")
AFTER_GUIDES = ("api.md", "decisions/", "internals/", f"{COPIES}/")
"""These pages rank lower in a search, except for the internals that the manual's index lists."""
REFERENCE_INTERNALS = {
    link
    for headings, _, link in contents(ROOT)
    if headings == ("Reference",) and link.startswith("internals/")
}

CODE_OR_LINK = re.compile(
    f"{FENCE.pattern}|{CODE.pattern}|(?P<link>{LINK.pattern})", re.MULTILINE | re.DOTALL
)
CODE_OR_ITEM = re.compile(
    FENCE.pattern + r"|^(?P<first>(?P<marker>- |\d\. )[^\n]*)(?P<rest>(\n+  [^\n]*)+)",
    re.MULTILINE | re.DOTALL,
)


def resolve(folder: Path, link: str) -> Path | None:
    """The file or folder that a relative link leads to; a folder's README stands for it."""
    path = link.partition("#")[0]
    if not path or re.match(r"[a-z]+:", path):
        return None
    target = (folder / path).resolve()
    return target / "README.md" if (target / "README.md").exists() else target


def uri_of(path: Path) -> str:
    """The place of a file or folder in the site. Browsers show `.txt`, and download `.py`."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    suffix = "" if path.suffix in KEPT_SUFFIXES else ".txt"
    return f"{COPIES}/{path.relative_to(ROOT).as_posix()}{suffix}"


def path_of(uri: str) -> Path:
    """The file of a page."""
    return ROOT / uri.removeprefix(f"{COPIES}/") if uri.startswith(f"{COPIES}/") else DOCS / uri


def indent_item(found: re.Match[str]) -> str:
    """A list item with four spaces before its further lines: MkDocs ends the list at fewer."""
    if not found["marker"]:
        return found[0]
    return found["first"] + indent(found["rest"], " " * (4 - len(found["marker"])))


def on_config(config: MkDocsConfig) -> None:
    """Set the navigation."""
    config.nav = [{"Home": "README.md"}]
    for headings, title, link in contents(ROOT):
        section: list[Any] = config.nav
        for heading in headings:
            if not section or heading not in section[-1]:
                section.append({heading: []})
            section = section[-1][heading]
        section.append({title: uri_of(resolve(DOCS, link) or DOCS)})


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Add the files outside of `docs` that pages link to, and those that these link to."""
    pages = list(DOCS.rglob("*.md"))
    while pages:
        page = pages.pop()
        for link in links(page.read_text()):
            target = resolve(page.parent, link)
            if not target or not target.exists() or uri_of(target) in files.src_uris:
                continue
            if target.is_dir():
                names = sorted(each.name for each in target.iterdir() if each.name != "__pycache__")
                files.append(File.generated(config, uri_of(target), content="\n".join(names)))
            else:
                files.append(File.generated(config, uri_of(target), abs_src_path=str(target)))
            if target.suffix == ".md":
                pages.append(target)


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Point each relative link at its target's place in the site."""
    uri = page.file.src_uri
    if uri.startswith(AFTER_GUIDES) and uri not in REFERENCE_INTERNALS:
        page.meta["search"] = {"boost": 0.3}

    def relink(found: re.Match[str]) -> str:
        for link in links(found["link"] or ""):
            if target := resolve(path_of(uri).parent, link):
                moved = os.path.relpath(uri_of(target), Path(uri).parent)
                before, _, after = found[0].rpartition(link)
                return before + moved + "".join(link.partition("#")[1:]) + after
        return found[0]

    return CODE_OR_LINK.sub(relink, CODE_OR_ITEM.sub(indent_item, markdown))


def on_page_content(_: str, page: Page, **__: Any) -> None:
    """Mend the table of contents, of which the theme shows only what is below the first title."""
    if page.toc.items:
        first, *others = page.toc.items
        first.children += others
        for section in first.children:
            for entry in section.children:  # the column is too narrow for a module's path
                entry.title = re.sub(r"^headwater\.(\w+\.)*", "", entry.title)

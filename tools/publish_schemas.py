"""Writes `schemas/json/` from the source's types, and `schemas/records.md` from `records.toml`.

With `--check`, changes nothing and fails if a file is out of date.
"""

from __future__ import annotations

import json
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from headwater.backup.pin import BackupPin
from headwater.fleet.conditions import Condition
from headwater.kafka.topics.binding import TopicBinding
from headwater.log.checkpoint_markers import Forget, Note, PolicyNote
from headwater.log.large_patches import LargePatch
from headwater.log.lifecycle.entry import LifeEntry, LifeNote
from headwater.log.lifecycle.step_marks import StepFailure, StepMark
from headwater.log.snapshots.index_lists import Rows
from headwater.log.snapshots.index_pages import PageRoot
from headwater.recovery.history.replaced import Remains
from headwater.state.model import new_document
from headwater.tiers.kafka import _ChunkList
from headwater.upgrade.cluster import _Journal
from headwater.upgrade.lock import _Renewal
from streams.feed.rows import FeedRow
from streams.insights.samples import Sample
from streams.insights.sources import Pane, SourceState
from streams.rebuild.notes import RebuildNote
from tools import record_layouts as layouts
from tools.record_layouts import about

SCHEMAS = Path(__file__).resolve().parent.parent / "schemas"
TABLE_HEAD = "| topic | key or header | encoding | schema | use | content |\n"

TYPES: dict[str, Any] = {
    "AddedFields": layouts.ADDED_FIELDS,
    "BackupPin": BackupPin,
    "CausalPast": about(
        dict[int, int],
        "By partition of events, the offset after the records seen. The key -1 adds all that was "
        "acknowledged in the other partitions.",
    ),
    "CheckpointNote": (Note, Forget, PolicyNote),
    "CheckpointPolicy": about(
        dict[str, Any], "The fields of headwater.CheckpointPolicy to override."
    ),
    "ChunkList": _ChunkList,
    "Conditions": list[Condition],
    "Erases": bool,
    "FeedRow": FeedRow,
    "Inbox": layouts.InboxDocument,
    "JobMarker": layouts.JobMarker,
    "LeaseRenewal": _Renewal,
    "LifeEntry": LifeEntry,
    "LifeNote": LifeNote,
    "Limit": layouts.LimitDocument,
    "Progress": layouts.ProgressDocument,
    "ListRows": about(Rows, "By row: its change in a leaf, or else the offset of a child page."),
    "PageRoot": PageRoot,
    "Pane": Pane,
    "Patch": ([layouts.OPERATIONS], LargePatch),
    "RebuildNote": RebuildNote,
    "Remains": Remains,
    "Sample": Sample,
    "Schedule": layouts.ScheduleDocument,
    "Settled": layouts.Time,
    "SourceState": SourceState,
    "State": layouts.StateDocument,
    "StepFailure": StepFailure,
    "StepMark": StepMark,
    "TopicBinding": TopicBinding,
    "UpgradeJournal": _Journal,
}
"""By the name of its file. For unions that msgspec lacks: a tuple is any of its types, and a list
is an array of its one item.
"""


def json_schema(name: str) -> dict[str, Any]:
    """The content of a file in `schemas/json/`. It refers to no other file."""
    definitions: dict[str, Any] = {}
    schema = {"$schema": "https://json-schema.org/draft/2020-12/schema", "title": name}
    schema |= _schema_of(TYPES[name], definitions)
    if name == "State":
        schema["default"] = new_document()
    return schema | {"$defs": definitions} if definitions else schema


def _schema_of(type_: Any, definitions: dict[str, Any]) -> dict[str, Any]:
    if isinstance(type_, tuple):
        return {"anyOf": [_schema_of(each, definitions) for each in type_]}
    if isinstance(type_, list):
        return {"type": "array", "items": _schema_of(type_[0], definitions)}
    (schema,), found = msgspec.json.schema_components([type_])
    for info in _classes_in(msgspec.inspect.type_info(type_)):
        definition = found[info.cls.__name__]
        # msgspec leaves out the names of an array's fields. A tag comes before them.
        for item, field in zip(
            definition.get("prefixItems", [])[::-1], info.fields[::-1], strict=False
        ):
            item["title"] = field.name
    for definition in found.values():
        if text := definition.get("description"):
            definition["description"] = " ".join(re.sub(r"(:\w+:)?`+", "`", text).split())
    definitions |= found
    return schema


def _classes_in(info: Any) -> Iterator[Any]:
    if hasattr(info, "fields"):
        yield info
    if isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field):
        info = msgspec.structs.astuple(info)
    for part in info if isinstance(info, tuple) else ():
        yield from _classes_in(part)


def _table_row(row: dict[str, Any]) -> str:
    if "patch" in row:
        place = "patch of " + " or ".join(row["patch"])
    elif "key" in row:
        place = f"`{row['key']}`" if row["key"] else "no key"
    else:
        place = f"header `{row['header']}`" if "header" in row else f"state of `{row['state']}`"
    cells = (
        ", ".join(f"`{topic}`" for topic in row["topics"]),
        place.replace("\0", r"\0").replace("|", r"\|"),
        row["encoding"],
        f"[{Path(row['schema']).stem}]({row['schema']})" if "schema" in row else "none",
        "public" if row["public"] else "internal",
        row["content"],
    )
    return f"| {' | '.join(cells)} |\n"


def generated(folder: Path) -> dict[Path, str | None]:
    """The text that each generated file must have; None for a file that must not exist."""
    files: dict[Path, str | None] = dict.fromkeys(folder.glob("json/*"))
    for name in TYPES:
        files[folder / "json" / f"{name}.json"] = json.dumps(json_schema(name), indent=2) + "\n"
    rows = tomllib.loads((folder / "records.toml").read_text("utf-8"))["records"]
    before = (folder / "records.md").read_text("utf-8").partition(TABLE_HEAD)[0]
    table = TABLE_HEAD + "| --- " * 6 + "|\n" + "".join(map(_table_row, rows))
    return files | {folder / "records.md": before + table}


def main(arguments: list[str], folder: Path = SCHEMAS) -> str | None:
    """Write the files, or return what `--check` has found."""
    stale = {
        path: text
        for path, text in generated(folder).items()
        if not path.exists() or path.read_text("utf-8") != text
    }
    if stale and "--check" in arguments:
        names = ", ".join(sorted(str(path.relative_to(folder)) for path in stale))
        return f"schemas/ is out of date ({names}): run ./dev fmt"
    for path, text in stale.items():
        if text is None:
            path.unlink()
        else:
            path.parent.mkdir(exist_ok=True)
            path.write_text(text, "utf-8")
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

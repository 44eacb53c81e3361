"""An agent's snapshots as rows, which hold none of their values."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import NamedTuple

from headwater.errors import ConfigError
from headwater.log.snapshots.encoding import Pointer
from headwater.recovery import Recovery
from headwater.recovery.history.snapshots import SnapshotInfo, snapshot_page
from headwater.state.change_summary import Changes
from headwater.state.runtime.entries import OWN_PREFIX

_OWN_FIELDS = f"tool_contexts.{OWN_PREFIX}", f"metadata.{OWN_PREFIX}"
_CURSOR = re.compile(r"([0-9]{1,18})-([0-9]{1,18})-([0-9]{1,18})")


class SnapshotRow(NamedTuple):
    """``base`` is the version that an increment extends; None for a full snapshot."""

    kind: str
    version: int
    base: int | None
    size_bytes: int
    created_at: int
    changes: str
    error: str | None


class SnapshotRows(NamedTuple):
    """A page, newest first. ``older`` is the cursor of the next one, if there is one."""

    rows: list[SnapshotRow]
    older: str
    warnings: list[str]


def snapshot_rows(recovery: Recovery, agent_id: str, before: Pointer | None) -> SnapshotRows:
    """Reads one :func:`snapshot_page`."""
    infos, last, warnings = snapshot_page(recovery, agent_id, before)
    older = f"{last.offset}-{last.from_version}-{last.to_version}" if last else ""
    return SnapshotRows(list(map(_row, infos)), older, warnings)


def as_cursor(text: str) -> Pointer | None:
    """The snapshot that a page's ``older`` names. Raises :class:`ConfigError`."""
    if not text:
        return None
    if (found := _CURSOR.fullmatch(text)) is None:
        raise ConfigError("before must be taken from the link to older snapshots")
    offset, first, last = map(int, found.groups())
    return Pointer(offset, first, last, size=1)  # a size of 0 would mark lost versions


def _row(info: SnapshotInfo) -> SnapshotRow:
    return SnapshotRow(
        kind=info.kind,
        version=info.version,
        base=int(info.base_id.rpartition("-")[2]) if info.base_id else None,
        size_bytes=info.size_bytes,
        created_at=round(info.created_at.timestamp() * 1000),
        changes="" if info.changes is None else _description(info.changes),
        error=info.error,
    )


def _description(changes: Changes) -> str:
    """Without Headwater's own records."""
    changed, removed = (
        tuple(name for name in names if not name.startswith(_OWN_FIELDS))
        for names in (changes.changed_fields, changes.removed_fields)
    )
    if not (changed or removed or changes.is_empty):
        return "changed only Headwater's own records"
    return replace(changes, changed_fields=changed, removed_fields=removed).description

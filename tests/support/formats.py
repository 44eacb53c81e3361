"""Patches and changes that differ in the format which they need."""

from __future__ import annotations

from dataclasses import dataclass

from msgspec import msgpack

from headwater.recovery.replay import history
from headwater.state.patch import SET, TEXT, encode_patch

OLD_PATCH = encode_patch([(SET, ["data", "tags"], {"a"})])
NEW_PATCH = msgpack.encode([[SET, ["step"], 1], [TEXT + 1, ["data", "tags"], []]])
"""For encoders only: its second operation has a new code, but fits no state."""


@dataclass
class Profile:
    """The fixture of format 5 stores this class by its name."""

    name: str
    notes: list[str]


def folds(hw, agent_id):
    """The fold version of each of an agent's changes."""
    changes = (each.change for each in history(hw._recovery, agent_id) if each.change)
    return [each.fold for each in changes if each.kind in ("CHANGE", "RESTORE")]

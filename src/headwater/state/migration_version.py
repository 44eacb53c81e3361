"""The version of the application's own layout of a state, which migrations increase.

It is stored in the state itself, so snapshots, checkpoints, time travel and forks all carry it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from headwater.errors import InvalidState

STATE_VERSION = "headwater.state_version"
"""The key in ``metadata`` that holds the version, an int; a state without it has version 1."""


def version_of(agent_id: str, session_id: str, metadata: Mapping[str, Any]) -> int | None:
    """The version of a state. None before the state's first change, when ``session_id`` is empty.

    Raises :class:`InvalidState` if the key holds anything but an int above 0.
    """
    if STATE_VERSION not in metadata:
        return 1 if session_id else None
    version = metadata[STATE_VERSION]
    if type(version) is not int or version < 1:
        raise InvalidState(
            f"agent {agent_id!r}: metadata[{STATE_VERSION!r}] is not a version: {version!r}",
            "state_version",
        )
    return version

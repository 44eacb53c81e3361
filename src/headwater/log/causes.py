"""Why an agent has a status, or why a step or a command failed, as data."""

from __future__ import annotations

import msgspec


class Cause(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Decisions depend on this, never on the message beside it."""

    name: str

"""The settings of a process, and the conversion of values as people write them."""

from headwater.config.settings import (
    HEARTBEATS_IN_LEASE,
    LONGEST_LEASE,
    MOST_STATE_BYTES,
    PROFILES,
    SHORTEST_HEARTBEAT,
    Config,
    Profile,
    Settings,
    named_servers,
    wants_disk_sync,
)
from headwater.diagnostics.text import without_password

__all__ = [
    "HEARTBEATS_IN_LEASE",
    "LONGEST_LEASE",
    "MOST_STATE_BYTES",
    "PROFILES",
    "SHORTEST_HEARTBEAT",
    "Config",
    "Profile",
    "Settings",
    "named_servers",
    "wants_disk_sync",
    "without_password",
]

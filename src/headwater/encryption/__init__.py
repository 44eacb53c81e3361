"""Encryption of stored content with AES-256-GCM: master keys, data keys and envelopes. No Kafka."""

from headwater.encryption.keyring import (
    OBJECT_OVERHEAD_BYTES,
    Keyring,
    keyring_of,
    master_of,
    open_object,
)
from headwater.encryption.keys import DataKey, MasterKey, WrappedKey, new_key

__all__ = [
    "OBJECT_OVERHEAD_BYTES",
    "DataKey",
    "Keyring",
    "MasterKey",
    "WrappedKey",
    "keyring_of",
    "master_of",
    "new_key",
    "open_object",
]

"""Encryption of stored content with AES-256-GCM: master keys, data keys and envelopes. No Kafka.

Backups, replicas, tiers, exports and emergency files carry their own wrapped data key, so the
master key opens them even if the cluster is lost. After a rotation, a running backup re-encrypts
itself and stays usable, and ``headwater backup once`` re-encrypts all of it. Before you discard the
old key, repeat the exports that you need. Delete copies of the backup, old versions in a bucket,
and ``emergency/`` in each node's ``--data-dir``. Re-encrypt state stores and retired backups with
both keys set::

    from headwater.tiers import open_tier

    with open_tier("former-backup") as tier:  # which no process writes to
        for entry in tier.list():
            tier.reencrypt(entry.key)

Notes:
- Record keys and file names stay readable. They hold ids, versions, offsets, the names of limits,
  schedules, kinds and notifiers, and which of 16 shards a limit's key falls into.
- The order of records, their transactions, the numbers and durations of steps, the topic ``layout``
  and the ids of keys also stay readable.
- The topics of insights are not encrypted. They hold names of nodes and kinds, failure ids and
  numbers. Insights still needs the key to read its input.
- Retention's cache has its own data key, and the temporary tables of the backup and ``upgrade``
  have a key that exists only in memory. Ids, offsets, times and counts in them stay readable.
- Content hashes are encrypted, so they cannot confirm a guess. Values of 2 KB or more are
  compressed first, so their size can reveal how repetitive they are.
- Encryption adds up to 68 bytes to a record. Producers cannot compress ciphertext, so topics with
  small, similar records take more space.
- A record is bound to its topic, partition and key, and an object in a tier to its key. A duplicate
  record in the same place decrypts, but the hash chain rejects it.
- Anyone who can write to a tier can add a plain object, or put an older one back.
- A damaged object raises ``CorruptData`` with or without its key. No part of a damaged segment can
  be decrypted, so ``restore-cluster --partial`` lists its partition as ``uncertain``.
- An intact object whose key is missing raises ``KeyUnavailable``. A recovery then waits, and
  ``backup verify`` and ``restore-cluster`` stop, even with ``--partial``. A backup process without
  the current key changes nothing.
- A heartbeat that cannot be decrypted does not count as a missed heartbeat.
- A running process keeps its data keys after you remove a master key, until you restart it.
- Child processes receive the setting in their environment. No error, log line or ``repr`` shows a
  key.
- A record that fails to decrypt counts as damaged only if its data key is known to be correct.
"""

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

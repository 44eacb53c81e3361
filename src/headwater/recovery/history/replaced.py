"""States that a repair replaced, read from a source that appears later.

Retention deletes the records of a replaced state like any others. So a repair first writes its
*remains* to ``dead-letters``: all that the verification needs, except the missing snapshot. Only an
erasure removes them from there.

Notes:
- If a backup or replica with the missing snapshots turns up after a repair, you can read, fork or
  restore the version that the repair replaced, but no earlier one. Do that before ``headwater
  backup run`` writes to that backup again, because it drops pruned snapshots. A restore keeps the
  current record of effects, and a fork gets the old one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from hashlib import sha256
from itertools import chain

import msgspec

from headwater.errors import HeadwaterError, Unprovable
from headwater.kafka.topics.rewritten import in_first_order, origin_of
from headwater.log.fold import FoldedAgent, Head
from headwater.log.messages.dead_letters import DeadLetter, decode_letter
from headwater.log.messages.redeliveries import LetterStage, LetterTable
from headwater.log.records import parse
from headwater.log.snapshots.encoding import Snapshot
from headwater.log.snapshots.integrity import VERIFICATION_ERRORS
from headwater.recovery.fallbacks import OLDER, Event, Events, Search, from_sources, replay_to
from headwater.recovery.history.past import Point
from headwater.recovery.recover import Recovery

_PIECE_BYTES = 1_000_000


class Remains(msgspec.Struct, frozen=True, kw_only=True):
    """What is left of the state at ``head``, which includes the events below ``next_offset``.

    ``indexed`` and ``snapshot_hash`` are from its index entry. ``events`` has values by offset,
    claims and the parts of large changes included.
    """

    head: Head
    next_offset: int
    indexed: Head
    snapshot_hash: bytes
    increments: list[Snapshot]
    events: dict[int, bytes]

    def pieces(self) -> Iterator[tuple[str, bytes]]:
        """Yield the keys and values of the dead letters that store these remains.

        All pieces have the same key. It ends with the digest of the whole, so that a reader can
        tell whether the pieces are complete.
        """
        whole = msgspec.msgpack.encode(self)
        key = _prefix(self.head.agent_id, self.head.version) + sha256(whole).hexdigest()
        for at in range(0, len(whole), _PIECE_BYTES):
            yield key, whole[at : at + _PIECE_BYTES]

    def read_events(self, agent_id: str, offsets: Sequence[int]) -> dict[int, bytes]:
        """The values of events by offset, without missing ones."""
        return {offset: self.events[offset] for offset in offsets if offset in self.events}


def _prefix(agent_id: str, version: int) -> str:
    return f"{agent_id}\0replaced-{version}-"


def find_replaced(recovery: Recovery, agent_id: str, version: int) -> Point | None:
    """The agent at a version that a repair replaced; None if none did. Raises :class:`Unprovable`
    with the error of each source.
    """
    try:
        remains = _read_remains(recovery, _prefix(agent_id, version).encode())
    except HeadwaterError as error:
        raise Unprovable(f"whether a repair replaced it is unknown: {error}") from error
    if remains is None:
        return None
    return Point(_verify_remains(recovery, remains), remains.next_offset)


def read_letters(recovery: Recovery, start: int = 0) -> Iterator[DeadLetter]:
    """The dead letters that are not closed, oldest first, from an offset on. A letter is closed
    once it was delivered again or skipped, or was found to repeat another.
    """
    table = read_letter_table(recovery, start=start)
    return (
        letter
        for number, letter in table.letters.items()
        if table.stage(number) is not LetterStage.CLOSED
    )


def read_letter_table(recovery: Recovery, until: int | None = None, start: int = 0) -> LetterTable:
    """The dead letters from offset ``start`` on, including at least the ones below ``until``. The
    letters of erased agents are returned without their content.
    """
    topic = recovery.scans.topic("dead-letters")
    first, end = topic.range(0)  # a scan fails if an erasure rewrites the topic under it
    if until:
        until = max(until, end)
    messages = in_first_order(topic.scan(0, max(first, start), until))
    table = LetterTable(
        (origin_of(message), decode_letter(message.value() or b"")) for message in messages
    )
    erasures = cache(recovery.deletions.erasures)
    for number, letter in table.letters.items():
        for agent_id, since_ms in table.agents_of(number, letter):
            erasure = erasures(recovery.partition_of(agent_id)).get(agent_id)
            if erasure is not None and erasure.at >= since_ms:
                table.letters[number] = letter.erased()
    return table


def _read_remains(recovery: Recovery, prefix: bytes) -> Remains | None:
    """The newest complete remains: a repair may have been interrupted, and repeated."""
    by_key: dict[bytes, bytearray] = {}
    messages = chain.from_iterable(recovery.read_decided("dead-letters", 0))
    candidates = (message for message in messages if prefix in (message.value() or b""))
    for message in in_first_order(candidates):
        try:
            letter = decode_letter(message.value() or b"")
        except VERIFICATION_ERRORS:
            continue
        # Pieces of remains have the offset -1, since they are not copies of a record.
        if letter.offset < 0 and letter.key and letter.key.startswith(prefix):
            by_key.setdefault(letter.key, bytearray()).extend(letter.value or b"")
    for key, whole in reversed(by_key.items()):
        if key == prefix + sha256(whole).hexdigest().encode():
            return msgspec.msgpack.decode(whole, type=Remains)
    return None


def _verify_remains(recovery: Recovery, remains: Remains) -> FoldedAgent:
    """Complete the remains with a snapshot from replica or backup, and fold them to their head."""
    key = remains.head.agent_id.encode()
    read = remains.read_events
    own = [
        Event(offset=offset, change=parse(key, value, recovery.skips), value=value)
        for offset, value in sorted(remains.events.items())
    ]
    events = Events(first=0, own=own)
    search = Search(remains.indexed, remains.snapshot_hash, read)
    search.add(OLDER, remains.increments)
    for layer, snapshots in from_sources(recovery.sources, search):
        search.add(layer, snapshots)
        if (agent := search.verify(events)) is not None:
            # The agent is at the indexed head; the events after it lead to the replaced version.
            agent, refused = replay_to(agent, 0, events, remains.head, read)
            if refused is None:
                return agent
            raise Unprovable(f"a repair replaced it, and {refused}")
    tried = "; ".join(map(str, search.tried))
    raise Unprovable(f"a repair replaced it; set HEADWATER_BACKUP to a backup with it ({tried})")

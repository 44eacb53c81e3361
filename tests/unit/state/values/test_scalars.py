"""The shortcuts for datetimes and UUIDs read and write what the general code does."""

import random
from datetime import UTC, datetime, timedelta, timezone
from uuid import UUID

import msgspec
import pytest

from headwater.errors import UndecodableRecord
from headwater.state.values import scalars
from headwater.state.values.codec import pack, unpack

ZONES = [(None, None), (UTC, 0), (timezone(timedelta(0), "Z"), [0, "Z"])]
ZONES += [(timezone(timedelta(microseconds=-1)), -1)]


def extension(code, payload):
    return msgspec.msgpack.encode(msgspec.msgpack.Ext(code, payload))


def read(data):
    try:
        return repr(unpack(data))
    except UndecodableRecord:
        return None


def test_a_datetime_is_read_and_refused_as_without_the_shortcut(monkeypatch):
    rng, samples = random.Random(121), []
    for _ in range(300):
        naive = datetime.fromordinal(1) + timedelta(
            rng.randrange(1, 3_000_000), rng.randrange(86_400)
        )
        naive = naive.replace(microsecond=rng.choice([0, 7, 120_000]), fold=rng.randrange(2))
        zone, packed_zone = rng.choice(ZONES)
        payload = pack([naive.isoformat(timespec="microseconds"), naive.fold, packed_zone])
        assert pack(naive.replace(tzinfo=zone)) == extension(scalars.DATETIME, payload)
        damaged = bytearray(payload)
        damaged[rng.randrange(len(payload))] = rng.choice(b"0123469 ,TZ\x00\xc0")
        samples += [extension(scalars.DATETIME, each) for each in (payload, bytes(damaged))]
    quick = list(map(read, samples))
    monkeypatch.setattr(scalars, "_match_naive_or_utc", lambda _: None)
    assert quick == list(map(read, samples))


def test_the_usual_datetime_and_a_uuid_need_no_general_parser(monkeypatch):
    row = [datetime(2026, 1, 2, tzinfo=UTC), UUID(int=2**127 + 5)]
    packed = pack(row)
    monkeypatch.setattr(scalars, "_decode", None)
    monkeypatch.setattr(UUID, "__init__", None)
    assert unpack(packed) == row


@pytest.mark.parametrize("size", [0, 15, 17, 32, 36])
def test_a_uuid_has_sixteen_bytes(size):
    assert read(extension(scalars.UUID_, b"1" * size)) is None

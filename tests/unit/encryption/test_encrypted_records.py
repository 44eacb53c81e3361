"""The envelope of records, and what format 4 has stored under encryption."""

import json
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from headwater import Config, CorruptData, KeyUnavailable, UnsupportedFormat
from headwater.encryption import DataKey, Keyring, WrappedKey, new_key, open_object
from headwater.encryption.records import RecordOpener, RecordSealer, record_place
from headwater.kafka.topics.acls import ROLES
from headwater.wire import codec

KEY = DataKey()
PLACE = record_place("events", 3, b"ada")


def find(key_id):
    if key_id != KEY.id:
        raise KeyUnavailable("unknown")
    return KEY


@given(
    st.binary(max_size=200),
    st.sampled_from([1, 100]),
    st.lists(st.tuples(st.sampled_from("aä"), st.none() | st.binary(max_size=5)), max_size=2),
)
def test_an_envelope_follows_its_schema_and_opens(part, times, headers):
    envelope = RecordSealer(KEY).seal(part * times, PLACE, headers)
    assert codec("Encrypted").encode(codec("Encrypted").decode(envelope)) == envelope
    value, found = RecordOpener(find).open(envelope, PLACE)
    assert (value, list(found)) == (part * times, headers)


def test_an_envelope_adds_few_bytes_and_never_repeats_a_nonce():
    sealer = RecordSealer(KEY)
    assert len(sealer.seal(os.urandom(1_100_000), PLACE)) <= 1_100_068
    assert len({sealer.seal(b"same", PLACE) for _ in range(1000)}) == 1000


def test_a_changed_envelope_is_damaged_unless_it_names_another_key():
    envelope, opener = RecordSealer(KEY).seal(b"text" * 200, PLACE), RecordOpener(find)
    for at in range(10, len(envelope)):
        with pytest.raises(CorruptData):
            opener.open(envelope[:at], PLACE)
        changed = envelope[:at] + bytes([envelope[at] ^ 0x80]) + envelope[at + 1 :]
        with pytest.raises(KeyUnavailable if at < 18 else CorruptData):
            opener.open(changed, PLACE)
    with pytest.raises(CorruptData):
        opener.open(envelope, record_place("events", 4, b"ada"))


def test_a_process_without_keys_takes_an_envelope_for_unknown_and_not_for_garbage():
    with pytest.raises(UnsupportedFormat, match="HEADWATER_ENCRYPTION_KEY"):
        codec("StateChange").decode(RecordSealer(KEY).seal(b"", PLACE))


def test_all_roles_read_the_data_keys_and_only_operators_write_them():
    config = Config(bootstrap_servers="x", encryption_key=new_key())

    def allowed(operation):
        return {
            name
            for name, role in ROLES.items()
            for right in role.rights(config)
            if operation in right.operations and right.covers("headwater.keys")
        }

    assert (allowed("Read"), allowed("Write")) == (set(ROLES), {"operator"})


def test_what_format_4_has_encrypted_opens():
    """Never write this fixture again: add one for a new format."""
    stored = json.loads((Path(__file__).parents[2] / "fixtures/encrypted-4.json").read_text())
    keyring = Keyring(stored["master_key"])
    key = codec("DataKey").decode(bytes.fromhex(stored["data_key"]))
    wrapped = WrappedKey(id=key["key_id"], master=key["master"], wrapped=key["wrapped"])
    opener = RecordOpener(lambda _: keyring.unwrap(wrapped))
    assert [opener.open(bytes.fromhex(each), PLACE) for each in stored["records"]] == [
        (b"short", ()),
        (b"long " * 200, ()),
        (b"short", [("headwater.failure", b"text")]),
        (b"long " * 200, [("empty", None)]),
    ]
    assert open_object(keyring, bytes.fromhex(stored["object"]), b"place") == b"object"

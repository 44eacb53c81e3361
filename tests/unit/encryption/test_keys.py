"""Master keys from their sources, and sealed objects."""

import base64
import sys
import traceback
import types

import pytest

from headwater import Config, ConfigError, CorruptData, KeyUnavailable, UnsupportedFormat
from headwater.encryption import (
    DataKey,
    Keyring,
    keyring,
    keyring_of,
    master_of,
    new_key,
    open_object,
)
from headwater.process.supervise import child_environment


@pytest.fixture(autouse=True)
def no_pause(monkeypatch):
    monkeypatch.setattr(keyring, "RETRY_S", 0)


@pytest.fixture
def vault(monkeypatch):
    module = types.ModuleType("vault")
    monkeypatch.setitem(sys.modules, "vault", module)
    return module


class Service:
    """A key management service that never hands out its key."""

    id = "arn:key/1"

    def __init__(self):
        self.kept, self.calls, self.is_down = [], 0, False

    def wrap(self, data_key):
        self.kept.append(data_key)
        return b"%d" % (len(self.kept) - 1)

    def unwrap(self, wrapped):
        self.calls += 1
        if self.is_down:
            raise TimeoutError("no answer")
        return self.kept[int(wrapped)]


def test_an_object_opens_with_its_master_key_alone_and_only_in_its_place():
    key = new_key()
    sealed = Keyring(key).seal_object(b"secret", b"here")
    assert b"secret" not in sealed
    other = Keyring(f"{new_key()}, {key}")
    assert open_object(other, sealed, b"here") == b"secret"
    assert master_of(sealed) == other.master_ids()[1]
    with pytest.raises(CorruptData):
        open_object(other, sealed, b"there")


def test_plain_data_stays_readable_and_a_keyring_may_only_decrypt():
    key = new_key()
    reading = Keyring(f"decrypt-only:{key}")
    assert open_object(None, b"plain", b"") == reading.seal_object(b"plain", b"") == b"plain"
    assert master_of(b"plain") is None
    assert open_object(reading, Keyring(key).seal_object(b"x", b""), b"") == b"x"


def test_a_missing_key_is_unavailable_and_damage_never_looks_like_one():
    key = new_key()
    sealed = Keyring(key).seal_object(b"secret", b"")
    for lacking in (None, Keyring(new_key())):
        with pytest.raises(KeyUnavailable, match=master_of(sealed)):
            open_object(lacking, sealed, b"")
    for at in range(7, len(sealed)):
        for damaged in (sealed[:at], sealed[:at] + bytes([sealed[at] ^ 2]) + sealed[at + 1 :]):
            with pytest.raises((CorruptData, UnsupportedFormat)):
                open_object(Keyring(key), damaged, b"")


def test_a_key_file_is_read_again_for_a_key_that_is_missing(tmp_path):
    old, new, file = new_key(), new_key(), tmp_path / "keys"
    ring = keyring_of(Config(bootstrap_servers="x", encryption_key=file))
    with pytest.raises(KeyUnavailable, match="No such file"):
        ring.seal_object(b"x", b"")
    file.write_text(f"# ours\n{old}\n")
    assert master_of(ring.seal_object(b"x", b"")) == Keyring(old).master_ids()[0]
    sealed = Keyring(new).seal_object(b"y", b"")
    file.write_text(f"{new}\r\n{base64.b64decode(old).hex()}")
    assert open_object(ring, sealed, b"") == b"y"
    assert master_of(ring.seal_object(b"x", b"")) == master_of(sealed)


def test_a_service_is_asked_once_for_each_data_key_and_may_be_down(vault):
    service = Service()
    vault.keys = lambda: [service, base64.b64decode(new_key())]
    writing, reading = Keyring("vault:keys"), Keyring("vault:keys")
    sealed = [writing.seal_object(b"x", b"") for _ in range(3)]
    service.is_down = True
    with pytest.raises(KeyUnavailable, match="no answer"):
        open_object(reading, sealed[0], b"")
    service.is_down, service.calls = False, 0
    assert [open_object(reading, each, b"") for each in sealed] == [b"x"] * 3
    assert (len(service.kept), service.calls) == (1, 1)


def test_a_service_that_gives_a_wrong_data_key_does_not_make_an_object_corrupt(vault):
    service = Service()
    vault.keys = lambda: service
    sealed = Keyring("vault:keys").seal_object(b"x", b"")
    service.unwrap = lambda _: bytes(32)
    with pytest.raises(KeyUnavailable, match="wrong data key"):
        open_object(Keyring("vault:keys"), sealed, b"")
    with pytest.raises(KeyUnavailable, match="must unwrap"):
        Keyring("vault:keys").seal_object(b"x", b"")


def test_no_error_or_repr_shows_a_key(tmp_path, vault):
    key = "/k3PzR9vQx7LmW2aYt5NcB8dEf1GhJ4sUo6iKl0XwZA="
    (tmp_path / "keys").write_text(f"key={key}")
    vault.keys = lambda: int(key)
    for setting in (key[:-3], key[1:], f"file:{key}", f"{tmp_path}/keys", "vault:keys", f"{key},x"):
        with pytest.raises((ConfigError, KeyUnavailable)) as raised:
            Keyring(setting).master_ids()
        assert key[5:20] not in "".join(traceback.format_exception(raised.value))
    config = Config.load({"HEADWATER_ENCRYPTION_KEY": key}, bootstrap_servers="x")
    assert key not in repr(config) + repr(keyring_of(config))
    assert child_environment(config, "child", {})["HEADWATER_ENCRYPTION_KEY"] == key


def test_an_empty_setting_does_not_turn_encryption_off():
    with pytest.raises(ConfigError, match="encryption_key"):
        Config(bootstrap_servers="x", encryption_key="")


def test_objects_are_not_sealed_under_a_key_that_has_replaced_all_others(tmp_path):
    path, (right, wrong, rotated) = tmp_path / "keys", (new_key() for _ in range(3))

    def sealed_with(*keys):
        path.write_text("\n".join(keys))
        ring.master_ids()  # reads the file again
        return master_of(ring.seal_object(b"state", b"place"))

    def id_of(key):
        return Keyring(key).master_ids()[0]

    path.write_text(right)
    ring = Keyring(f"file:{path}")
    ring.master_ids()
    assert sealed_with(wrong) == sealed_with(right) == sealed_with(wrong) == id_of(right)
    assert sealed_with(rotated, right) == sealed_with(rotated) == id_of(rotated)

    # A rotation of which this process has seen only the end.
    latest = new_key()
    assert sealed_with(latest) == id_of(rotated)
    ring.unwrap(Keyring(latest).wrap(DataKey()))
    assert sealed_with(latest) == id_of(latest)

"""Encryption outside of Kafka: tiers, backups, checkpoint files, temporary tables, and logs."""

import logging
import sqlite3
import time
import zlib
from contextlib import closing
from hashlib import sha256

import pytest

from consumers.backup.copier import Copier, SnapshotCopier
from consumers.backup.moments import MomentTaker
from consumers.backup.reencryption import of_backup
from consumers.backup.source_cluster import begin
from consumers.retention.cache import RetentionCache
from headwater import AgentState, Config
from headwater.backup.archive import Archive
from headwater.backup.format import INDEX, Kept
from headwater.backup.hosted_routes import load_hosted, save_hosted
from headwater.backup.names import Manifest
from headwater.backup.newest import newest_records
from headwater.backup.restore.cluster import plan_restore
from headwater.backup.snapshot_sources import ReplicaSource, is_answer
from headwater.backup.verify import verify_states
from headwater.diagnostics.text import Content
from headwater.encryption import Keyring
from headwater.encryption.exports import decrypt_export, encrypt_export
from headwater.encryption.local import temporary_cipher
from headwater.errors import CorruptData, KeyUnavailable, Unavailable
from headwater.fleet.records import Route
from headwater.process.logs import withholding_content
from headwater.states import open_states
from headwater.tiers import Tier, open_tier
from headwater.tiers.envelope import seal, unseal
from headwater.upgrade.spool import ChainLink, open_spool
from tests.support.backup import MemorySource
from tests.support.outage import failing_call
from tests.support.pruning import Shelf, read_into

OLD, NEW = "01" * 32, "02" * 32
BOTH = f"{NEW},{OLD}"
SECRET = "xq7canary"


def config(key):
    return Config(bootstrap_servers="nowhere:9092", encryption_key=key)


def stored(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def has_secret(folder):
    return any(SECRET.encode() in data for data in stored(folder).values())


# Tiers.


@pytest.mark.parametrize("address", ["{}/files", "sqlite:///{}/states.db"])
@pytest.mark.parametrize("key", [OLD, ""])
def test_the_variable_alone_encrypts_a_store_of_states(tmp_path, monkeypatch, address, key):
    monkeypatch.setenv("HEADWATER_ENCRYPTION_KEY", key)
    monkeypatch.setenv("HEADWATER_LEASE", "not needed here")
    with open_states(address.format(tmp_path)) as states:
        states.save(AgentState("a", session_id="s", status=SECRET))
        assert states.load("a").status == SECRET
    assert has_secret(tmp_path) == (not key)


@pytest.mark.parametrize("key", [None, NEW])
def test_a_missing_key_is_unknown(tmp_path, key):
    open_tier(tmp_path, config(OLD)).save("a", b"value")
    tier, before = open_tier(tmp_path, config(key)), stored(tmp_path)
    for call in (tier.load, tier.load_unchecked, tier.reencrypt):
        with pytest.raises(KeyUnavailable) as raised:
            call("a")
        assert not is_answer(raised.value)
    assert tier.master_key_of("a") == Keyring(OLD).master_ids()[0]
    assert stored(tmp_path) == before


@pytest.mark.parametrize("key", [None, OLD])
def test_damage_is_not_taken_for_a_missing_key(tmp_path, key):
    open_tier(tmp_path, config(OLD)).save("a", b"value")
    ((path, whole),) = stored(tmp_path).items()
    tier = open_tier(tmp_path, config(key))
    for at in range(len(whole)):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 3]) + whole[at + 1 :])
        with pytest.raises(CorruptData):
            tier.load("a")


def test_ciphertext_is_bound_to_its_key(tmp_path):
    tier = open_tier(tmp_path, config(OLD))
    tier.save("a", b"value")
    moved = seal("b", unseal("a", (tmp_path / "a.value").read_bytes()), encrypted=True)
    (tmp_path / "b.value").write_bytes(moved)
    with pytest.raises(CorruptData, match="another place"):
        tier.load("b")


def test_a_plain_value_that_is_ciphertext_comes_back_as_it_was(tmp_path):
    value = Keyring(NEW).seal_object(b"value", b"")
    open_tier(tmp_path, config(None)).save("a", value)
    tier = open_tier(tmp_path, config(OLD))
    assert (tier.load("a"), tier.master_key_of("a")) == (value, None)
    assert [tier.reencrypt("a"), tier.reencrypt("a")] == [True, False]
    assert tier.load("a") == value


# Backups.


class BackedUp:
    def __init__(self, folder):
        self.folder, self.shelf = folder, Shelf()
        self.source = MemorySource(self.shelf.rig)
        self.source.manifest = lambda: Manifest(
            partitions=1, prefix="", cluster_id="", created_at=0
        )

    def tier(self, key):
        return open_tier(self.folder, config(key))

    def add(self, key, name):
        """One more agent, and a new process's pass without its re-encryption."""
        self.shelf.say(name, SECRET)
        self.shelf.commit()
        self.source.follow()
        archive = Archive(self.tier(key))
        begin(archive, self.source)
        replica = SnapshotCopier(archive.tier, self.source)
        copier = Copier(0, self.source, archive, self.source.pins, replica=replica)
        copier.copy(self.source.end(INDEX, 0), time.monotonic())
        MomentTaker(self.source, archive, 1 << 20).take({0: None})
        return copier

    def proved(self, key):
        return {
            each.agent_id for each in verify_states(Archive(self.tier(key))) if not each.problem
        }

    def masters(self):
        tier = self.tier(None)
        return {tier.master_key_of(entry.key) for entry in tier.list()}


@pytest.fixture
def backup(tmp_path):
    return BackedUp(tmp_path)


def test_a_backup_mixes_plain_text_and_keys_until_it_has_encrypted_itself(backup):
    backup.add(None, "plain")
    backup.add(OLD, "old")
    copier = backup.add(BOTH, "new")
    assert len(backup.masters()) == 3
    assert has_secret(backup.folder)
    assert backup.proved(BOTH) == {"plain", "old", "new"}
    copier.reencrypt()
    assert backup.masters() == set(Keyring(NEW).master_ids())
    assert not has_secret(backup.folder)
    assert backup.proved(NEW) == {"plain", "old", "new"}
    assert ReplicaSource(str(backup.folder), config(NEW)).find("plain")


def test_a_partial_restore_leaves_nothing_out_for_a_missing_key(backup):
    backup.add(OLD, "old")
    backup.add(BOTH, "new")
    with pytest.raises(KeyUnavailable):
        plan_restore(Archive(backup.tier(NEW)), partial=True)
    with pytest.raises(KeyUnavailable):
        backup.proved(NEW)


@pytest.mark.parametrize("key", [None, NEW])
def test_a_process_without_the_key_changes_nothing_in_a_backup(backup, key):
    backup.add(None, "plain")
    backup.add(OLD, "old")
    before = stored(backup.folder)
    with pytest.raises(KeyUnavailable):  # which each pass reads first
        Archive(backup.tier(key)).manifest()
    with pytest.raises(KeyUnavailable):
        backup.add(key, "other")
    assert stored(backup.folder) == before


def test_what_a_decrypt_only_process_has_saved_is_encrypted_later(backup):
    backup.add(OLD, "old").reencrypt()
    backup.add(f"decrypt-only:{OLD}", "plain").reencrypt()
    with pytest.raises(KeyUnavailable):
        backup.proved(None)
    assert None in backup.masters()
    backup.add(OLD, "again").reencrypt()
    assert None not in backup.masters()


def test_a_key_that_was_current_in_between_is_replaced_again(backup):
    backup.add(BOTH, "first").reencrypt()
    backup.add(f"{OLD},{NEW}", "second")
    backup.add(BOTH, "third").reencrypt()
    assert backup.proved(NEW) == {"first", "second", "third"}


@pytest.mark.parametrize("number", range(0, 10, 2))
def test_an_interrupted_reencryption_is_completed_and_then_not_repeated(backup, number):
    backup.add(OLD, "old")
    tier = backup.tier(BOTH)
    with failing_call(number, {Tier: "save list reencrypt"}) as failed:
        of_backup(tier, 0).run(float("inf"))
    assert failed
    job = of_backup(tier, 0)
    for _ in range(10):
        job.run(0.0)
    assert backup.proved(NEW) == {"old"}
    with failing_call(0, {Tier: "save list reencrypt delete"}) as failed:
        of_backup(tier, 0).run(float("inf"))
    assert not failed


def test_the_names_of_saved_routes_confirm_no_guess():
    def names(key):
        archive, cipher = Archive(open_tier("memory:", config(key))), temporary_cipher(config(key))
        routes = [Route(agent_id="a", kind="K", node_id="n", epoch=1, reason=SECRET, updated_at=1)]
        assert [save_hosted(archive, routes, cipher) for _ in range(2)] == [True, False]
        assert load_hosted(archive)[0].reason == SECRET
        return [entry.key for entry in archive.tier.list()]

    assert names(None) == names(None) != names(OLD) != names(OLD)


# Checkpoint files.


def test_a_checkpoint_file_tells_damage_from_a_missing_key():
    file = encrypt_export(Keyring(OLD), SECRET.encode())
    assert SECRET.encode() not in file
    assert decrypt_export(Keyring(BOTH), file) == SECRET.encode()
    assert decrypt_export(Keyring(OLD), b"plain") == b"plain"
    for keyring in (None, Keyring(NEW)):
        with pytest.raises(KeyUnavailable):
            decrypt_export(keyring, file)
        for at in range(12, len(file)):
            for damaged in (file[:at], file[:at] + bytes([file[at] ^ 1]) + file[at + 1 :]):
                with pytest.raises(CorruptData):
                    decrypt_export(keyring, damaged)


# Temporary tables and caches.


@pytest.mark.parametrize("key", [None, OLD])
def test_temporary_tables_hold_ciphertext(key):
    value, digest = SECRET.encode(), sha256(SECRET.encode()).digest()
    records = [Kept(0, at, 0, b"%d" % at, each) for at, each in enumerate([value, b"", None])]
    with newest_records(records, temporary_cipher(config(key))) as table:
        assert list(table) == records
        assert (value in table._database.serialize()) == (key is None)
    with open_spool(config(key)) as spool:
        spool.old("events", 0).append(0, b"a", value)
        spool.set_link(digest, link := ChainLink(digest, digest), replace=True)
        assert (spool.old("events", 0).fetch([0]), spool.link(digest)) == ({0: value}, link)
        data = spool._database.serialize()
        assert (value in data, digest in data) == (key is None, key is None)


def test_the_cache_of_retention_is_encrypted_and_follows_a_rotation(tmp_path):
    def is_rebuilt(keyring):
        with closing(RetentionCache(tmp_path / "cache.sqlite", keyring)) as cache:
            return cache.using(lambda: read_into(cache, shelf)) > 0

    shelf = Shelf()
    shelf.say("a", SECRET)
    shelf.commit()
    assert is_rebuilt(None)
    assert [is_rebuilt(Keyring(each)) for each in (OLD, OLD, BOTH, NEW)] == [1, 0, 0, 0]
    with pytest.raises(KeyUnavailable):
        is_rebuilt(Keyring(f"file:{tmp_path}/missing"))
    assert not is_rebuilt(Keyring(NEW))
    assert is_rebuilt(Keyring(OLD))
    assert not (tmp_path / "cache.sqlite").exists()
    with closing(sqlite3.connect(tmp_path / "cache.encrypted")) as db:
        (value,) = db.execute("SELECT value FROM agents").fetchone()
    with pytest.raises(zlib.error):
        zlib.decompress(value)


# Logs.


def log_failure():
    log = logging.getLogger("headwater.node")
    try:
        try:
            raise ExceptionGroup(SECRET, [KeyError(SECRET)])
        except Exception as cause:
            raise ValueError(SECRET) from cause
    except ValueError as error:
        log.warning("agent %s: %s", "a-1", Content(SECRET), exc_info=error)
        log.warning("%s; %s", error, Unavailable("broker 3 is down"))


def test_logs_keep_ids_types_and_frames_but_no_content(caplog):
    with withholding_content(config(OLD)):
        with withholding_content(config(OLD)):  # another service of the process ends
            pass
        log_failure()
    assert SECRET not in caplog.text
    for kept in ("a-1", "KeyError", "ValueError", "in log_failure", "broker 3 is down"):
        assert kept in caplog.text
    with withholding_content(config(None)):
        log_failure()
    assert f"ValueError: {SECRET}" in caplog.text

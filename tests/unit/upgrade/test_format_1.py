"""Backups, exports and values of format 1, without Kafka."""

import ast
from hashlib import sha256

import pytest
from msgspec.msgpack import Ext, encode

from headwater import Config
from headwater.backup.archive import Archive
from headwater.backup.names import Manifest, decode_manifest, encode_manifest
from headwater.backup.verify import verify_states
from headwater.errors import ConfigError, CorruptData, UnsupportedFormat
from headwater.log.checkpoints import decode_checkpoint
from headwater.log.records import parse
from headwater.log.snapshots.exports import decode_export, encode_export, split_export
from headwater.state.values.scalars import DATETIME
from headwater.upgrade.backups import open_backup
from headwater.upgrade.exports import read_export
from headwater.upgrade.values import convert
from headwater.wire import FORMAT
from tests.support.stored import saved
from tools.check_layout import ROOT, imported
from tools.write_fixture import read_fixture

NO_KAFKA = Config(bootstrap_servers="127.0.0.1:1")


@pytest.mark.parametrize("number", range(1, FORMAT + 1))
def test_a_backup_proves_the_hashes_that_the_same_program_got_in_format_2(number, tmp_path):
    part = "backup" if number < 4 else "whole"  # with the events that were not compacted
    expected = {name: both[1] for name, both in read_fixture(2)[part]["hashes"].items()}
    with open_backup(saved(read_fixture(number)["backup"], tmp_path), NO_KAFKA) as (tier, damaged):
        found = {each.agent_id: each.state_hash for each in verify_states(Archive(tier))}
    assert ({name: found[name] for name in expected}, damaged) == (expected, [])


def test_a_damaged_backup_is_opened_only_if_a_part_is_asked_for(tmp_path):
    backup = read_fixture(1)["backup"]
    key = next(key for key in backup["values"] if key.endswith(".seg"))
    backup["values"][key] = backup["values"][key][:-1]
    url = saved(backup, tmp_path)
    with pytest.raises(CorruptData, match="--partial"), open_backup(url, NO_KAFKA):
        pass
    with open_backup(url, NO_KAFKA, partial=True) as (tier, damaged):
        assert key in damaged[0]
        assert any(each.problem is None for each in verify_states(Archive(tier)))


def test_an_export_whose_state_does_not_match_its_hash_is_refused():
    file = read_fixture(1)["export"]["file"]
    digest = decode_checkpoint(split_export(file)[0]).state_hash
    body = file[:-32].replace(digest, bytes(32))
    with pytest.raises(CorruptData, match="does not match its hash"):
        read_export(body + sha256(body).digest())


def test_exports_and_backups_name_their_format_and_a_newer_one_is_refused():
    file = encode_export(*read_export(read_fixture(1)["export"]["file"]))
    assert int(file[6:8]) == 3
    with pytest.raises(UnsupportedFormat, match="upgrade headwater"):
        decode_export(b"HWCKPT%02d" % (FORMAT + 1) + file[8:])
    newer = Manifest(partitions=1, prefix="", cluster_id="", created_at=0, format=FORMAT + 1)
    with pytest.raises(UnsupportedFormat, match="upgrade headwater"):
        decode_manifest(encode_manifest(newer))


def test_a_record_of_format_1_names_the_command():
    record = read_fixture(1)["whole"]["topics"]["events"]["partitions"][0]["records"][0]
    with pytest.raises(UnsupportedFormat, match="`headwater upgrade`"):
        parse(*record[2:4])


def test_no_offset_is_guessed_for_an_unknown_zone():
    inner = encode(["2024-01-01T00:00:00.000000", 0, "Mars/Olympus"])
    with pytest.raises(ConfigError, match="Mars/Olympus"):
        convert(encode([Ext(DATETIME, inner)]))
    assert convert(encode([inner])) == encode([inner])


def test_no_other_module_imports_the_package_when_it_is_loaded():
    importers = set()
    for path in (p for top in ("src", "streams", "consumers") for p in (ROOT / top).rglob("*.py")):
        if "headwater.upgrade" in (source := path.read_text()):
            top = [n for n in ast.parse(source).body if isinstance(n, ast.Import | ast.ImportFrom)]
            if any("headwater.upgrade" in name for _, name in imported(ast.Module(top, []))):
                importers.add(path.parent.name)
    assert importers == {"upgrade", "rebuild"}  # which only its own command loads

"""`schemas/` describes all that Headwater stores, well enough for a reader without Headwater."""

import ast
import json
import os
import re
import shutil
import subprocess
import sys
from base64 import b64encode
from collections import defaultdict

import pytest
from msgspec import msgpack

from headwater.kafka.topics.setup import ALL, FLEET
from streams.insights.aggregates import metric_key
from streams.insights.samples import encode_sample
from tests.support.insights import Player, made_up
from tests.support.outside_reader import SCHEMAS, OutsideReader, PublishedSchemas, Unpublished
from tools import publish_schemas
from tools.check_docs import broken_links
from tools.write_fixture import read_fixture

ROOT = SCHEMAS.parent
MASTER_KEY = bytes(range(32))
NEED_KAFKA = {"!upgrade", "json/UpgradeJournal.json", "*.manifests", "*.chunks"}
"""The rows that `tests/integration/test_published_topics.py` reads instead."""


def read(records, schemas=None):
    reader = OutsideReader(schemas or PublishedSchemas(), MASTER_KEY)
    for record in records:
        reader.take(*record)
    return reader


def records_of_insights():
    """Faust does not run in the simulation."""
    player = Player()
    for sample in made_up(1, seconds=3):
        player.take(sample)
        yield "samples", 0, 0, None, encode_sample(sample), None
        for key, value in player.records.items():
            yield "insights-sources-changelog", 0, 0, key.encode(), value, None
    for metric in player.published.values():
        yield "metrics", 0, 0, metric_key(metric).encode(), metric.encode(), None


def stored_records(topics):
    for topic, stored in topics.items():
        for number, partition in enumerate(stored["partitions"]):
            for offset, _, key, value, headers in partition["records"]:
                if topic != "events" or len(value) != 20:  # those were truncated on purpose
                    yield topic, number, offset, key, value, headers


@pytest.mark.parametrize("is_encrypted", [True, pytest.param(False, marks=pytest.mark.long)])
@pytest.mark.simulated_fleet
def test_an_outside_reader_decodes_a_run_with_every_feature(tmp_path, is_encrypted):
    command = [sys.executable, "-m", "tests.simulation.every_feature", tmp_path / "records"]
    command += [b64encode(MASTER_KEY)] * is_encrypted
    variables = {"PYTHONHASHSEED": "0", "XDG_DATA_HOME": str(tmp_path)}
    subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=True)
    written, schemas = msgpack.decode((tmp_path / "records").read_bytes()), PublishedSchemas()
    reader = read([*written["headwater"], *records_of_insights()], schemas)
    restored = read(written["restored"], schemas)
    read(written["partial"], schemas)
    assert read(written["expiring"], schemas).chains["expired"].state == schemas.empty_state

    labels = {"user": "u2", "tier": "gold"}
    assert reader.agent("order") == {
        "labels": labels,
        "taken": [
            ["approval", {"by": "ann"}],
            ["paid", {"agent_id": "payment", "value": None, "error": "declined"}],
            ["paid", {"agent_id": "payment", "value": 42, "error": None}],
        ],
        "unread": [["remark", "call me"]],
        "outcome": {"value": {"paid": 42}},
    }
    assert reader.agent("cancelled")["outcome"] == {"error": "it was cancelled: withdrawn"}
    for index in (reader.newest["index"], restored.newest["index"]):
        assert (index["!life/order"]["labels"], index["!life/order"]["outcome"]) == (labels, "done")
        assert index["!life/stopped"]["reason"] == "by a person"
        assert index["!life/stopped"]["cause"] == {"name": "person"}
        for agent_id, chain in reader.chains.items():
            assert (index.get(f"!life/{agent_id}") or {}).get("labels", {}) == chain.labels

    elsewhere = NEED_KAFKA | (set() if is_encrypted else {"keys", "headwater.encryption"})
    elsewhere |= {"skew"}  # only a process with a wrong clock sends it
    unused = [
        row
        for number, row in enumerate(schemas.rows)
        if number not in schemas.used
        and elsewhere.isdisjoint([*row["topics"], *map(row.get, ("key", "header", "schema"))])
    ]
    assert not unused, f"every_feature.py must write these, too: {unused}"


def test_an_outside_reader_decodes_the_stored_fixture():
    fixture, schemas = read_fixture(4), PublishedSchemas()
    parts = {name: fixture[name]["topics"] for name in ("whole", "pruned", "acts")}
    parts |= {name: fixture[name] for name in ("typed", "lives")}
    found = {name: read(stored_records(topics), schemas) for name, topics in parts.items()}
    for agent_id, (chain_hash, _) in fixture["whole"]["hashes"].items():
        assert found["whole"].chains[agent_id].hash == chain_hash
    assert found["acts"].agent("late")["labels"] == {"user": "u2"}
    assert found["acts"].agent("chat")["unread"] == [["other", "unread"]]
    assert found["lives"].agent("done")["outcome"] == {"value": 7}


def test_the_reader_in_the_readme_decodes_the_stored_fixture(monkeypatch):
    monkeypatch.chdir(ROOT)
    example, fixture = {}, read_fixture(4)
    exec((SCHEMAS / "README.md").read_text().split("```python")[2].partition("```")[0], example)
    found = {
        key: example["decode"](value)
        for name in ("whole", "pruned", "acts")
        for *_, key, value, _ in stored_records(fixture[name]["topics"])
    }
    assert found[b"!life/chat"]["labels"] == {"user": "u1"}
    assert found[b"!backup"]["events"] > 0
    assert found[b"!retention"]["node_id"] == "one"


def test_the_outside_reader_imports_nothing_from_headwater():
    code = "import runpy, sys; sys.modules['headwater'] = None; runpy.run_path(sys.argv[1])"
    path = ROOT / "tests/support/outside_reader.py"
    assert subprocess.run([sys.executable, "-c", code, path], check=False).returncode == 0


def test_the_outside_reader_refuses_what_is_not_published():
    schemas = PublishedSchemas()
    state = schemas.empty_state
    for *place, value in (
        ("novel", "key", "a", {}),
        ("index", "key", "!novel/a", {}),
        ("routes", "key", "!labels/!novel/a", {}),
        ("events", "header", "novel", {}),
        ("events", "header", "headwater.life", {"at": 1, "novel": 1}),
        ("events", "header", "step", [1, 2, 3, "novel"]),
        ("events", "state", "a", state | {"tool_contexts": {"headwater.runtime": {"novel": 1}}}),
        ("events", "state", "a", state | {"metadata": {"headwater.novel": 1}}),
        ("events", "state", "headwater.inbox:ab:0", state | {"metadata": {"novel": 1}}),
    ):
        with pytest.raises(Unpublished, match="novel"):
            schemas.decode(*place, msgpack.encode(value))


def names_in_the_source():
    """Key prefixes, headers and runtime entries, also of code that the run does not reach."""
    files = [p for name in ("src", "streams", "consumers") for p in (ROOT / name).rglob("*.py")]
    text = "\n".join(path.read_text() for path in files if path.parent.name != "console")
    constants = defaultdict(set)
    for names, values in re.findall(
        r'^([A-Z_, ]+)(?:: \w+)? = ((?:b?"[^"\n]*"(?:, )?)+)$', text, re.MULTILINE
    ):
        for name, value in zip(names.split(", "), ast.literal_eval(f"[{values}]"), strict=False):
            constants[name].add(value)
    entries = re.findall(r'\b(?:set_runtime|put_entry)\(\s*[\w.]+,\s+([A-Z_]+\b|"\w+")', text)
    entries += re.findall(r"(?:\bruntime|runtime_of\([\w.]+\))\.get\(([A-Z_]+)\b", text)
    return (
        set(re.findall(r'["}/](![a-z]+)', text)) - {"!failure", "!children"},  # keys in memory
        {each for name in constants if name.endswith("HEADER") for each in constants[name]},
        [constants[name] or {name.strip('"')} for name in entries],
    )


def test_each_name_in_the_source_is_published():
    rows, (prefixes, headers, entries) = PublishedSchemas().rows, names_in_the_source()
    assert {spec.name for spec in ALL + FLEET} <= {each for row in rows for each in row["topics"]}
    keys = {each for row in rows for each in re.findall("![a-z]+", row.get("key", ""))}
    # The further names stand inside a dead letter.
    assert prefixes == keys | {"!redelivery"}
    assert headers - {row.get("header") for row in rows} == {"headwater.key", "headwater.source"}
    runtime = json.loads((SCHEMAS / "json/State.json").read_text())["$defs"]["RuntimeEntries"]
    assert {"blocks"} in entries
    assert [each for each in entries if each.isdisjoint(runtime["properties"])] == []


def test_the_check_finds_generated_files_that_are_out_of_date(tmp_path):
    folder = shutil.copytree(SCHEMAS, tmp_path / "schemas")
    (folder / "json/LifeNote.json").rename(folder / "json/Old.json")
    (folder / "records.md").write_text("")
    stale = "(json/LifeNote.json, json/Old.json, records.md)"
    assert stale in publish_schemas.main(["--check"], folder)
    publish_schemas.main([], folder)
    assert publish_schemas.main(["--check"], folder) is None


def test_the_links_of_the_pages_resolve():
    assert [each for page in SCHEMAS.glob("*.md") for each in broken_links(page)] == []

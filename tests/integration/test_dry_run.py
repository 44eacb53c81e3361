"""`headwater replay --app` on a real broker."""

import sys

import pytest

import headwater
from headwater.cli.errors import Exit
from headwater.kafka import clients
from headwater.kafka.consume.reader import Reader
from headwater.node.hosted import load_kinds
from headwater.node.node import Node, NodeSettings
from tests.integration.test_cli_checkpoint import run, run_json
from tests.support.clusters import fresh_config
from tests.support.processes import eventually

pytestmark = pytest.mark.kafka

BANK = """\
def charge(amount):
    with open("calls", "a") as calls:
        print(amount, file=calls)
"""
APP = """\
import headwater
from dry_bank import charge

@headwater.function
def order(ctx, amount):
    print("rerun")
    ctx.run(ctx.hw.send, "mailer", "thanks")
    ctx.run(charge, {amount})
    ctx.receive("shipped")

class Mailer(headwater.HostedAgent):
    def step(self, agent):
        return headwater.Wait("never")
"""


@pytest.fixture
def apps(tmp_path, monkeypatch):
    """The new code charges less from 100 on."""
    (tmp_path / "dry_bank.py").write_text(BANK)
    (tmp_path / "dry_old.py").write_text(APP.format(amount="amount"))
    (tmp_path / "dry_new.py").write_text(APP.format(amount="min(amount, 100)"))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for name in ("dry_bank", "dry_old", "dry_new"):
        sys.modules.pop(name, None)


def ends(config):
    """Of all partitions of all topics."""
    topics = clients.admin(config).list_topics(timeout=30).topics
    reader = Reader(config, clients.SCANS)
    try:
        return {
            (name, number): reader.range(name, number)[1]
            for name, topic in topics.items()
            if name.startswith(config.prefix)
            for number in topic.partitions
        }
    finally:
        reader.close()


@pytest.mark.parametrize("is_encrypted", [False, pytest.param(True, marks=pytest.mark.long)])
def test_it_lists_what_diverges_without_a_call_or_a_record(
    headwater_kafka, apps, monkeypatch, is_encrypted
):
    settings = {}
    if is_encrypted:
        (apps / "key").write_text(
            run(fresh_config(headwater_kafka), "encryption", "new-key").stdout
        )
        (apps / "key").chmod(0o600)
        settings["encryption_key"] = f"file:{apps}/key"
        monkeypatch.setenv("HEADWATER_ENCRYPTION_KEY", settings["encryption_key"])
    config = fresh_config(headwater_kafka, partitions=2, lease="60s", **settings)
    node = Node(config.with_(node_id="old"), load_kinds(["dry_old"]), NodeSettings(replicas=0))
    node.start()
    with headwater.connect(config) as hw:
        try:
            hw.start("mailer", kind="Mailer")
            for name, amount in {"small": 5, "large": 500, "shipped": 700}.items():
                hw.start(name, kind="order", task=amount)
            eventually(lambda: len([*hw.agents(waiting_for="shipped")]) == 3, 60, "orders wait")
            hw.send("shipped", None, topic="shipped")
            hw.result("shipped", timeout=60)
        finally:
            node.drain("a deploy")
        hw.start("new", kind="order", task=900)
    before = ends(config)

    same = run(config, "replay", "--all", "--app", "dry_old.py")
    changed = run(config, "replay", "--all", "--app", "dry_new.py", code=Exit.FAILED)
    rows = run_json(config, "replay", "--all", "--app", "dry_new", code=Exit.FAILED)

    assert same.stdout == ""
    assert "3 agents checked: 3 passed, 0 did not\n1 skipped" in same.stderr
    assert "1 of kind 'Mailer'" in same.stderr
    _, line = changed.stdout.splitlines()
    assert line.split()[:3] == ["large", "order", "diverged"]
    assert f"diverged at {apps}/dry_new.py:8: it came to charge" in line
    assert {row["agent_id"]: row["outcome"] for row in rows} == {
        "small": "passed",
        "large": "diverged",
        "new": "passed",
        "mailer": "skipped",
    }
    run(config, "replay", "small", "--app", "dry_new")
    for skipped in ("mailer", "shipped"):
        run(config, "replay", "small", skipped, "--app", "dry_new", code=Exit.FAILED)
    (apps / "dry_other.py").write_text("import dry_old\nclass Mailer(dry_old.Mailer): ...")
    lacking = run(config, "replay", "--all", "--app", "dry_other", code=Exit.FAILED)
    assert lacking.stdout.count("the new code lacks kind 'order'") == 3
    misspelt = config.with_(prefix=f"{config.prefix}misspelt.")
    for words in (["verify"], ["recover", "--all"], ["replay", "--all", "--app", "dry_new"]):
        run(misspelt, *words, code=Exit.NOT_FOUND)
    run(config, "replay", "typo", "--app", "dry_new", code=Exit.NOT_FOUND)
    for options in ((), ("--app", "nowhere"), ("--app", "dry_new", "--through", "dry_new:charge")):
        run(config, "replay", "--all", *options, code=Exit.USAGE)
    assert ends(config) == before
    assert sorted((apps / "calls").read_text().split()) == ["5", "500", "700"]

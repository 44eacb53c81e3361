"""Effects whose process is killed, on a real broker, and the command that decides them."""

from __future__ import annotations

import json
from dataclasses import asdict
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import headwater
from headwater import Client, Config
from headwater.cli import cli
from headwater.cli.errors import Exit
from headwater.errors import EffectUnknown
from headwater.fleet.failures.audit import read_audit
from headwater.state.runtime.ledger import recorded_effects
from tests.support.effects import KEY, Crash, calls, work
from tests.support.processes import eventually, programs
from tests.support.sessions import append
from tests.unit.functions.books import Bank, order_of

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(120)]

PLACES = {
    # The intent, acknowledged: its process can tell no one that the call did not begin.
    "session.before_send:1": {"nothing"},
    "session.after_send:1": {"nothing", "unknown"},
    "effect.intended:1": {"unknown"},
    # The call was made.
    "effect.called:1": {"unknown"},
    "session.before_send:2": {"unknown"},
    # Its outcome was sent, not acknowledged.
    "effect.recorded:1": {"unknown", "finished"},
    "session.before_send:3": {"unknown", "finished"},
    # The next change settles it.
    "session.after_ack:2": {"finished"},
}
"""Where the process dies, and what its successor may find."""


def test_an_effect_is_made_once_wherever_its_process_dies(
    hw: Client, config: Config, tmp_path: Path
) -> None:
    """It is never lost either, and reported as unknown whenever that is so."""
    tasks = [
        Crash(agent_id=f"dies-{number}", place=place, file=str(tmp_path / f"{number}.calls"))
        for number, place in enumerate(PLACES)
    ]
    repeated = Crash(
        agent_id="idempotent", place="effect.called:1", file=str(tmp_path / "i"), idempotent=True
    )
    with programs(config, tmp_path) as started:
        arguments = [json.dumps([asdict(task) for task in (*tasks, repeated)])]
        started.start("crashes", "tests.support.effects", arguments).await_status(0)
    by_agent = {task.agent_id: task for task in (*tasks, repeated)}
    for opened in hw.open_many(by_agent, timeout=timedelta(seconds=30)):
        session, task = opened.session, by_agent[opened.agent_id]
        assert session is not None, opened.error
        before = calls(Path(task.file))
        if task is repeated:
            assert before == 1 and session.effect.pending() == []
            work(session, task)
            assert calls(Path(task.file)) == 2
            continue
        recorded = session.effect.find(KEY)
        found = "nothing" if recorded is None else "finished" if recorded.finished else "unknown"
        assert found in PLACES[task.place], (task.place, found)
        assert [e.key for e in session.effect.pending()] == ([KEY] if found == "unknown" else [])
        if found == "unknown":
            with pytest.raises(EffectUnknown):
                work(session, task)
            assert calls(Path(task.file)) == before
            if before:
                session.effect.confirm(KEY, f"{task.agent_id} 1")
            else:
                session.effect.withdraw(KEY)
        work(session, task)
        session.release()
        assert calls(Path(task.file)) == 1, task.place
        assert session.state.data["receipt"] == f"{task.agent_id} 1"


def run(config: Config, *arguments: str, code: int = 0) -> Result:
    """Run a command, which must exit with ``code``."""
    options = ["--bootstrap-servers", config.bootstrap_servers, "--prefix", config.prefix]
    result = CliRunner().invoke(cli, [*options, *arguments])
    assert result.exit_code == code, (result.output, result.exception)
    return result


def run_json(config: Config, *arguments: str) -> Any:
    """The JSON that a command prints."""
    return json.loads(run(config, *arguments, "--json").stdout)


def fails() -> None:
    """A call that may have had an effect."""
    raise TimeoutError


def test_a_person_decides_an_unknown_effect(hw: Client, config: Config) -> None:
    """Once no process owns the agent; the state's session stays."""
    absent = run(config, "effects", "--agent", "absent", code=Exit.FAILED)
    assert "'absent' is not in the log" in absent.stderr
    with hw.agent("asks", session="s-1", request="r-1") as agent:
        for key in ("k", "j"):
            with pytest.raises(TimeoutError), agent.effect("send", key=key) as effect:
                effect.run(fails)
        assert [e["status"] for e in run_json(config, "effects", "--agent", "asks")] == [
            "STARTED"
        ] * 2
        confirm = ("effects", "confirm", "asks", "k", "--result", '{"$tuple": [7]}')
        owned = run(config, *confirm, code=Exit.FAILED)
        assert "headwater stop asks" in owned.stderr
    (first, _) = listed = run_json(config, "effects", "--agent", "asks")
    assert {e["status"] for e in listed} == {"UNKNOWN"}
    assert (first["key"], first["name"], first["version"], first["result"]) == (
        "k",
        "send",
        1,
        None,
    )
    assert "UNKNOWN" in run(config, "effects", "--agent", "asks").stdout
    assert "would confirm effect 'k'" in run(config, *confirm, "--dry-run").stderr
    assert run_json(config, *confirm, "--reason", "found it")["undecided"] == 1
    assert run_json(config, "effects", "withdraw", "asks", "j")["undecided"] == 0
    run(config, "effects", "withdraw", "asks", "j", code=Exit.NOT_FOUND)
    run(config, "effects", "confirm", "asks", "k", "--result", "{", code=Exit.USAGE)
    assert run_json(config, "effects", "--agent", "asks") == []
    assert "no undecided effects" in run(config, "effects", "--agent", "asks").stderr
    (finished,) = run_json(config, "effects", "--agent", "asks", "--all")
    assert (finished["status"], finished["result"]) == ("FINISHED", {"$tuple": [7]})
    state = hw.get("asks").state
    assert (state.session_id, state.request_id) == ("s-1", "r-1")
    with hw.agent("asks") as agent, agent.effect("send", key="k") as effect:
        assert effect.run(fails) == (7,)
    decided = [r for r in read_audit(config) if r.component == "agent:asks"]
    assert [(r.action, r.reason) for r in decided] == [
        ("effect.confirm", "found it"),
        ("effect.withdraw", ""),
    ]


def test_a_large_result_is_stored_and_a_person_supplies_a_lost_one(hw, other, config):
    page = "x" * (9 << 20)
    with hw.agent("fetches") as agent:
        with agent.effect("fetch", key="large") as effect:
            effect.run(str, page)
        with pytest.raises(TypeError), agent.effect("fetch", key="lost") as effect:
            effect.run(object)
    run(config, "effects", "confirm", "fetches", "lost", "--result", "7")
    with other.agent("fetches") as agent:
        assert [agent.effect.find(key).result for key in ("large", "lost")] == [page, 7]


def test_an_effect_of_a_paused_fork_is_withdrawn(config):
    bank = Bank()

    async def old(ctx):
        await ctx.run(bank.charge)
        await ctx.sleep("1d")

    with headwater.host(order_of(old), config=config) as hw:
        hw.start("original", kind="order")
        hw.send("original", "go", topic="user")
        eventually(lambda: bank.books and hw.status("original") == "waiting", 30, "no wait")
        hw.fork("original", hw.get("original").version, "paused-fork")
        hw.delete("original")
    with headwater.host(order_of(lambda ctx: ctx.sleep("1d")), config=config) as hw:
        run(config, "start", "paused-fork", "--kind", "order")
        run(config, "wake", "paused-fork")
        eventually(lambda: hw.status("paused-fork") == "paused", 30, "no pause")
        (effect,) = run_json(config, "effects", "--agent", "paused-fork", "--all")
        assert "`headwater start paused-fork` instead" in hw.locate("paused-fork").reason
        run(config, "effects", "withdraw", "paused-fork", effect["key"])
        run(config, "start", "paused-fork")
        eventually(lambda: hw.status("paused-fork") == "waiting", 30, "it does not continue")


def test_a_restore_keeps_the_ledger_and_a_fork_copies_it(hw: Client) -> None:
    """Of the version that is copied. To the restore, a state with another ledger is the same."""
    with hw.agent("parent") as agent:
        for key in ("k", "j"):
            with agent.effect("send", key=key) as effect:
                effect.run(str, key)
    early = hw.fork("parent", 2, "early", later_effects=False)
    assert [each.key for each in recorded_effects(early.agent.document["tool_contexts"])] == ["k"]
    assert not hw.restore("parent", 2).changed
    with hw.agent("parent") as agent:
        append(agent, "later")
    assert hw.restore("parent", 2).changed
    assert len([*recorded_effects(hw.recover("parent").agent.document["tool_contexts"])]) == 2


@pytest.mark.parametrize("status", ["STARTED", "FINISHED"])
def test_a_paused_function_continues_without_a_withdrawn_effect(config, status):
    bank, name = Bank(silent=["charge"] * (status == "STARTED")), f"paused-{status}"

    async def old(ctx):
        async with ctx.saga():
            await ctx.run(bank.charge, idempotent=True)
            await ctx.run(bank.ship, idempotent=True)
            await ctx.read(fails)

    with headwater.host(order_of(old), config=config) as hw:
        hw.start(name, kind="order")
        hw.send(name, "go", topic="user")
        eventually(lambda: len(bank.books) == 1 + (status == "FINISHED"), 30, "no call")
    with headwater.host(order_of(lambda ctx: ctx.run(bank.mail)), config=config) as hw:
        eventually(lambda: hw.status(name) == "paused", 30, "no pause")
        listed = run_json(config, "effects", "--agent", name, "--all")
        assert {each["status"] for each in listed} == {status}
        assert all(each["began_at"] for each in listed)
        for each in listed:
            said = run(config, "effects", "withdraw", name, each["key"]).stderr
            assert f"headwater start {name}" in said
        assert hw.status(name) == "stopped"
        run(config, "start", name)
        assert hw.result(name, timeout="30s") == "mail 1"

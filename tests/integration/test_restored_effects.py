"""After `restore-cluster`, an effect that could be made twice waits for a decision."""

import pytest

import headwater
from tests.integration.test_effects import run, run_json
from tests.support.processes import eventually

pytestmark = [pytest.mark.kafka, pytest.mark.timeout(240)]

paid = []


def pay(who, *_):
    paid.append(who)
    return "receipt"


def find(who, *_):
    return "found" if who in paid else None


@headwater.function
async def bill(ctx, how):
    early = ctx.uuid() if "early" in how else None
    await ctx.receive("due")
    reference = ctx.uuid() if "late" in how else early
    check = find if "checked" in how else None
    return await ctx.run(pay, how, reference, idempotent="idempotent" in how, check=check)


class Payer(headwater.HostedAgent):
    def step(self, agent):
        if not agent.state.inbox.peek("due"):
            return headwater.Wait(topics=["due"])
        with agent.effect("pay", key="pay") as effect:
            return headwater.Done(effect.run(pay, agent.state.task))

    def decide_effects(self, agent, effects):
        if "checked" in agent.state.task:
            agent.effect.withdraw(effects[0].key)


CONTINUING = {"early idempotent": bill, "checked": bill, "checked class": Payer}
STOPPING = {"plain": bill, "late idempotent": bill, "late checked": bill, "class": Payer}


def name_of(how):
    return how.replace(" ", "-")


def await_status(hw, tasks, status):
    eventually(lambda: all(hw.status(name_of(e)) == status for e in tasks), 60, f"not {status}")


def pay_in_own_loop(hw):
    with hw.agent("loop") as agent, agent.effect("pay", key="pay") as effect:
        effect.run(pay, "loop")


def test_new_effects_wait_until_they_are_allowed(config, tmp_path):
    with headwater.host(bill, Payer, config=config) as hw:
        for how, kind in (CONTINUING | STOPPING).items():
            hw.start(name_of(how), kind=kind, task=how)
        await_status(hw, CONTINUING | STOPPING, "waiting")
    run(config, "backup", "once", "--to", str(tmp_path))
    restored = config.with_(prefix=f"{config.prefix}restored.")
    said = run(restored, "restore-cluster", "--from", str(tmp_path), "--yes").stderr
    assert "headwater effects allow" in said

    with headwater.host(bill, Payer, config=restored) as hw:
        hw.start("new", kind=bill, task="new")
        for how in (*CONTINUING, *STOPPING, "new"):
            hw.send(name_of(how), None, topic="due")
        await_status(hw, CONTINUING, "done")
        await_status(hw, (*STOPPING, "new"), "stopped")
        with pytest.raises(headwater.EffectUnknown, match="headwater effects allow"):
            pay_in_own_loop(hw)
        assert sorted(paid) == sorted(CONTINUING)
        assert all("effects allow" in hw.locate(name_of(each)).reason for each in STOPPING)

        [unknown] = run_json(restored, "effects", "--agent", "plain")
        run(restored, "effects", "confirm", "plain", unknown["key"], "--result", '"old"', "--yes")
        continued = run_json(restored, "effects", "allow", "--yes")["continued"]
        assert sorted(continued) == ["class", "late-checked", "late-idempotent", "loop", "new"]
        hw.start("plain", kind=bill)
        hw.start("last", kind=bill, task="last")
        hw.send("last", None, topic="due")
        await_status(hw, (*STOPPING, "new", "last"), "done")
        pay_in_own_loop(hw)
        assert hw.result("plain") == "old"
    assert sorted(paid) == sorted({*CONTINUING, *STOPPING, "new", "last", "loop"} - {"plain"})

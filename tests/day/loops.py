"""The loops, which begin after the upgrade and run until the end of the day."""

import headwater
from tests.day import bank
from tests.support.loop_journal import note

PAUSE_S = 10


def decide_effects(agent, effects):
    for effect in effects:
        if receipt := bank.find(effect.key):
            agent.effect.confirm(effect.key, receipt)
        else:
            agent.effect.withdraw(effect.key)


@headwater.loop(decide_effects=decide_effects)
def trader(agent, task):
    """Each round has a call that a kill may repeat, and a booking that it must not."""
    while True:
        step = agent.state.step
        entry = f"{agent.agent_id}/{step}"
        if "quote" not in agent.state.data:
            if not (quote := bank.quote(entry)):
                return step
            with agent.change() as state:
                state.data["quote"] = quote
            note(agent, "quoted", step=step, quote=quote)
        quote = agent.state.data["quote"]
        with agent.effect("book", key=entry) as effect:
            effect.run(bank.book, entry)
        with agent.change() as state:
            state.messages.append(state.data.pop("quote"))
            state.data.setdefault("booked", set()).add(entry)  # an operation of format 5
            state.step += 1
        note(agent, "booked", step=step, quote=quote)
        agent.wait_for_message("hurry", timeout=PAUSE_S)

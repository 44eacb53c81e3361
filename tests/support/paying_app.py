"""A web service whose agent pays before it replies. Files in `$BANK` record what happens."""

import os
import time
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI

import headwater

BANK = Path(os.environ["BANK"])


def pay(amount):
    with (BANK / "payments").open("a") as payments:
        print(amount, file=payments)
    return os.getpid()


class Account(headwater.HostedAgent):
    deadline = "5m"

    def step(self, agent):
        for message in agent.state.inbox.peek("pay", limit=1):
            with agent.effect("pay", key=message.key) as effect:
                payer = effect.run(pay, message.payload)
            agent.flush()
            (BANK / f"payer-{payer}").touch()
            while not (BANK / "may-reply").exists():
                time.sleep(0.05)
            with agent.change() as state:
                state.inbox.take("pay", limit=1)
                state.step += 1
                state.inbox.reply(message, {"receipt": state.step, "payer": payer})
        return headwater.Wait("pay")


@asynccontextmanager
async def lifespan(app):
    async with headwater.host(Account) as app.state.hw:
        (BANK / f"worker-{os.getpid()}").touch()
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/payments/{key}")
async def payment(key: str):
    (BANK / f"caller-{os.getpid()}").touch()
    await app.state.hw.start("account", kind=Account)
    return await app.state.hw.call("account", 120, topic="pay", key=key)

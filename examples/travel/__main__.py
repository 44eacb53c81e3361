"""`python -m examples.travel [MESSAGE... | --serve]`: services, a node, and a chat or the page."""

import os
import sys
from contextlib import suppress
from uuid import uuid4

import uvicorn

import headwater
from examples.mock_server import local_fleet
from examples.travel.mocks import MockSuppliers, slow_travel_agent, travel_agent
from examples.travel.suppliers import Offer

AGENTS = "examples.travel.agents"
MESSAGES = ["Take me to Lisbon.", "And then to Venice.", "Or to Oslo?"]


def say(hw: headwater.Client, chat_id: str, text: str) -> None:
    """Send a message, approve any offers, and print the answer."""
    print(f"> {text}", flush=True)
    reply = hw.call(chat_id, text, topic="user", timeout=120)
    if isinstance(reply, dict):
        [question] = reply["__interrupt__"]
        offers = ", ".join(f"{offer.item} for {offer.euros} EUR" for offer in question["value"])
        print(f"Approving: {offers}", flush=True)
        reply = hw.call(chat_id, True, topic=question["id"], timeout=120)
    print(reply, flush=True)


def converse(texts: list[str]) -> None:
    """One chat in the terminal."""
    with local_fleet(AGENTS, travel_agent), headwater.connect(types=[Offer]) as hw:
        chat_id = f"chat-{uuid4().hex[:8]}"
        hw.start(chat_id, kind="chat")
        for text in texts:
            say(hw, chat_id, text)


def serve() -> None:
    """The page, on loopback, until Ctrl-C."""
    with local_fleet(AGENTS, slow_travel_agent):
        uvicorn.run("examples.travel.web:app", port=int(os.getenv("PORT") or 8000))


suppliers = MockSuppliers()
with suppress(KeyboardInterrupt), suppliers.serving() as url:
    os.environ["SUPPLIERS_URL"] = url
    if sys.argv[1:] == ["--serve"]:
        serve()
    else:
        converse(sys.argv[1:] or MESSAGES)
    for action, receipt in suppliers.ledger:
        print("{:6} {item:6} {city:8} {euros} EUR".format(action, **receipt))

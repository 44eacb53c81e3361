"""`python -m examples.travel [MESSAGE...]`: Headwater's services, a node and one chat."""

import os
import sys
from contextlib import suppress
from uuid import uuid4

import headwater
from examples.mock_server import local_fleet
from examples.travel.mocks import MockSuppliers, travel_agent
from examples.travel.suppliers import Offer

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


suppliers = MockSuppliers()
with suppress(KeyboardInterrupt), suppliers.serving() as url:
    os.environ["SUPPLIERS_URL"] = url
    with (
        local_fleet("examples.travel.agents", travel_agent),
        headwater.connect(types=[Offer]) as hw,
    ):
        chat_id = f"chat-{uuid4().hex[:8]}"
        hw.start(chat_id, kind="chat")
        for text in sys.argv[1:] or MESSAGES:
            say(hw, chat_id, text)
    for action, receipt in suppliers.ledger:
        print("{:6} {item:6} {city:8} {euros} EUR".format(action, **receipt))

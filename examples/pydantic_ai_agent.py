"""A Pydantic AI agent that repeats no finished call, however often this program is started."""

from mock_server import local_services
from pydantic_ai import Agent

import headwater
from headwater.ext.pydantic_ai import HeadwaterDurability

with local_services() as (model, bank), headwater.connect() as hw:
    clerk = Agent(f"openai-chat:{model}", name="clerk", capabilities=[HeadwaterDurability()])

    @clerk.tool_plain(name="Pay")
    def pay(invoice: int) -> str:
        """Pay an invoice."""
        with bank.open("a") as payments:
            print(invoice, file=payments)
        return "paid"

    for _ in range(2):  # the second time as after a crash: all results come from the ledger
        with hw.agent("invoices-of-march"):
            print(clerk.run_sync("Pay invoices 17 and 18. Then pay 19.").output)
    print("Payments:", *sorted(bank.read_text().split()))

"""Reads orders from one topic, and writes one decision for each to another.

Create the topics `orders` and `decisions`, and run `headwater node run examples/decisions.py`.
An order is JSON such as {"id": 7, "customer": "c-1", "cents": 4900}.
"""

from __future__ import annotations

import json

import headwater

CREDIT_CENTS = 10_000

orders = headwater.Source("orders", agent_id=lambda record: f"credit-{record.value['customer']}")


@headwater.function(sources=[orders])
async def credit(ctx: headwater.AsyncFunctionContext) -> object:
    """One agent for each customer, and one turn for each order."""
    order = (await ctx.receive("orders")).payload
    spent = ctx.data.get("spent", 0) + order["cents"]
    if is_accepted := spent <= CREDIT_CENTS:
        ctx.data["spent"] = spent
    await ctx.produce("decisions", json.dumps({"order": order["id"], "accepted": is_accepted}))
    return headwater.AGAIN

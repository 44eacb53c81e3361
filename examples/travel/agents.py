"""A chat that searches for a trip, asks for approval, and books all of it or nothing."""

import os

import headwater
from examples.travel import model, suppliers
from examples.travel.suppliers import Offer, Query, SoldOut
from headwater import AsyncFunctionContext

ITEMS = ("flight", "hotel", "car")
SEARCH_TIMEOUT = os.getenv("SEARCH_TIMEOUT") or "10s"


@headwater.function
async def chat(ctx: AsyncFunctionContext) -> headwater.Again:
    """One turn for each message of the user."""
    message = await ctx.receive("user")
    ctx.messages.append({"role": "user", "content": message.payload})
    wish = await ctx.model(model.read_wish, ctx.messages)
    outcome = await arrange(ctx, wish.city) if wish.city else "A trip needs a destination."
    answer = await ctx.model(model.answer, ctx, ctx.messages, outcome)
    ctx.messages.append({"role": "assistant", "content": answer})
    ctx.reply(message, answer)
    return headwater.AGAIN


async def arrange(ctx: AsyncFunctionContext, city: str) -> str:
    """Offer what the suppliers find in time, and book it once the user approves."""
    searches = [await ctx.spawn(search, Query(item=item, city=city)) for item in ITEMS]
    found = await ctx.gather(searches, timeout=SEARCH_TIMEOUT, cancel_rest=True)
    offers = [each for each in found if isinstance(each, Offer)]
    if not offers:
        return "No supplier made an offer in time."
    if not await ctx.ask("approval", offers, timeout="1d", default=False, answer_type=bool):
        return "The trip was not approved."
    trip, paid = {ctx.uuid(): offer for offer in offers}, 0
    ctx.messages.append(model.tool_calls(trip))  # no result is certain until the saga has ended
    try:
        async with ctx.saga() as saga:
            for reference, offer in trip.items():
                booking = await ctx.run(
                    suppliers.book, reference, offer, raises=SoldOut, check=suppliers.find_booking
                )
                saga.undo(suppliers.refund, booking, check=suppliers.find_refund)
                paid += 1
    except SoldOut as error:
        ctx.messages.extend(model.tool_results(trip, ["refunded"] * paid + ["sold out"]))
        return f"The {error} is sold out, so all other bookings were refunded."
    except headwater.Cancelled:
        ctx.messages.extend(model.tool_results(trip, ["refunded"] * paid))
        raise
    ctx.messages.extend(model.tool_results(trip, ["booked"] * paid))
    return f"Booked for {city}: {', '.join(offer.item for offer in offers)}."


@headwater.function(max_attempts=3)
async def search(ctx: AsyncFunctionContext, query: Query) -> Offer:
    """Each search is a child, so that the chat can continue without a late one."""
    return await ctx.read(suppliers.find_offer, query)

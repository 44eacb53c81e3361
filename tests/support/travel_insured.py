"""The travel example's second release, which inserts a call before all waits of a trip."""

from examples.travel import agents, suppliers

first_release = agents.arrange


async def arrange(ctx, city):
    if ctx.since("insurance"):
        offer = suppliers.Offer(item="insurance", city=city, euros=0)
        await ctx.run(suppliers.book, ctx.uuid(), offer, check=suppliers.find_booking)
    return await first_release(ctx, city)


agents.arrange = arrange
chat, search = agents.chat, agents.search

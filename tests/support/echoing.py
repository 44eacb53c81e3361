"""Functions that copy each record of a topic to `results`, for a node in its own process."""

import os

import headwater

PREFIX = os.environ["HEADWATER_PREFIX"]
RESULTS = f"{PREFIX}results"


def source(kind):
    return [headwater.Source(f"{PREFIX}{kind}")]


@headwater.function(sources=source("awaiting"))
async def awaiting(ctx):
    await ctx.produce(RESULTS, str((await ctx.receive()).payload))
    return headwater.AGAIN


@headwater.function(sources=source("plain"))
def plain(ctx):
    ctx.produce(RESULTS, str(ctx.receive().payload))
    return headwater.AGAIN

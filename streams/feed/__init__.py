"""The feed: a compacted JSON topic with each agent's newest state, which any stream app can read.

`headwater.recovery.state_stream` delivers the states, `rows` turns them into JSON, and `writer`
commits them to the `topic`. `service` is the loop around these, and `app` starts it.
"""

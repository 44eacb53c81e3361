"""An agent that is stuck: it repeats a useless search until a message suggests another."""

from datetime import timedelta

import headwater


class Searcher(headwater.HostedAgent):
    """Every step succeeds and changes the state, so no built-in detector reports it."""

    def step(self, agent: headwater.Session) -> headwater.Done | timedelta:
        """Search once a second."""
        with agent.change() as state:
            hints = state.inbox.take()
            state.messages.append(hints[-1].payload if hints else "search the web")
        return headwater.Done("found it") if hints else timedelta(seconds=1)

"""``ctx.stream``: the drafts of a turn's calls, in ``data["stream"]``."""

from __future__ import annotations

from headwater.errors import ConfigError, describe
from headwater.functions.chat.turn_stop import TurnStop
from headwater.functions.journal import STREAM
from headwater.functions.replay import Replay
from headwater.producer.effects.blocks import running_call
from headwater.producer.steps.stream_batches import StreamBatches
from headwater.state.drafts.draft import StateView


class TurnDrafts:
    """For one run. A call's last pieces share the change that records its result."""

    def __init__(self, replay: Replay, stop: TurnStop) -> None:
        self._replay, self._stop = replay, stop
        self._written: set[str] = set()
        self.batches = StreamBatches(replay.session._internal_change, self._put)

    def add(self, text: object) -> None:
        """Raises in a call that has to end."""
        if checked := self._checked(text):
            self.batches.add(running_call.get() or "turn", checked)

    async def add_async(self, text: object) -> None:
        """:meth:`add` on the event loop."""
        if checked := self._checked(text):
            await self.batches.add_async(running_call.get() or "turn", checked)

    def _checked(self, text: object) -> str:
        """Empty once the run is ending, since the thread of an interrupted call may be late."""
        self._stop.before_stream()
        if not text or self._replay.halt is not None:
            return ""
        if not isinstance(text, str):
            raise ConfigError(f"ctx.stream() takes a text, not {describe(text)}")
        return text

    def write(self, _: object, state: StateView) -> None:
        """The edit that adds what has gathered."""
        self.batches.write(state)

    def _put(self, state: StateView, name: str, text: str) -> None:
        """The first piece replaces what an interrupted attempt at the call has streamed."""
        if state.step != self._replay.journal.turn:
            return
        drafts, key = state.data.setdefault(STREAM, {}), self._replay.journal.key(name)
        if key not in self._written or key not in drafts:
            drafts[key] = {"node": name, "text": ""}
        self._written.add(key)
        drafts[key]["text"] += text

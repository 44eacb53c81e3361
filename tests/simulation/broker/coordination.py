"""A producer's requests to the coordinator of its transactions."""

from __future__ import annotations

from collections.abc import Callable

from tests.simulation import kernel
from tests.simulation.broker.client import Client
from tests.simulation.broker.connection import OTHER, Request
from tests.simulation.broker.transactions import BUSY

_AGAIN_S = 0.01


class CoordinatorRequest:
    """Sent again until the coordinator answers and is not busy, also while no caller waits.

    ``handle`` runs at the coordinator. The client calls ``answered`` once there is a ``result``,
    and ``unanswered`` each time that the connection ends before.
    """

    def __init__(
        self, client: Client, handle: Callable[[], int], busy_s: float,
        answered: Callable[[int], object], unanswered: Callable[[], object] = lambda: None,
    ) -> None:  # fmt: skip
        self._client, self._handle, self._busy_s = client, handle, busy_s
        self._answered, self._unanswered = answered, unanswered
        self.result: int | None = None

    def send(self) -> None:
        client, sim = self._client, kernel.sim
        if client.closed:
            return
        node = client.cluster.transaction_coordinator()
        if node is None or client.proc.paused_until > sim.now:
            sim.at(max(sim.now + _AGAIN_S, client.back_at()), self.send)
        else:
            client.request(node, Request(OTHER, lost=self.resend), self._handle, self._learn)

    def resend(self) -> None:
        """After a request that got no answer."""
        self._unanswered()
        kernel.sim.after(_AGAIN_S, self.send)

    def _learn(self, found: int) -> None:
        if found == BUSY:
            kernel.sim.after(self._busy_s, self.send)
        else:
            self.result = found
            self._answered(found)

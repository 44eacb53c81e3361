"""Threads and tasks that use one session at the same time. Each must learn the true outcome of its
own change.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import headwater
from headwater import EVENTUAL, STRONG
from headwater.errors import ChangeRejected, ChangesDropped, InDoubt, Unavailable
from tests.simulation import kernel
from tests.simulation.ledger import BrokenPromise, Ledger
from tests.support.at_once import at_once


class Declined(Exception):
    """What an application raises inside a block."""


@dataclass(slots=True)
class Attempt:
    """One caller's change, and the version that it makes."""

    token: str
    version: int = 0


class Crowd:
    """The callers of one session. ``calm``: no fault explains an error."""

    def __init__(self, name: str, session: Any, ledger: Ledger, *, calm: bool) -> None:
        self.name, self.session, self.ledger, self.calm = name, session, ledger, calm
        self.rng = kernel.sim.rng

    def _moment_s(self) -> float:
        return self.rng.random() ** 3 * 0.05

    def _level(self) -> headwater.Level:
        return STRONG if self.rng.random() < 0.2 else EVENTUAL

    @contextmanager
    def _attempt(self) -> Iterator[Attempt]:
        """Notes in the ledger what the caller is told about its change."""
        attempt = Attempt(f"crowd-{self.ledger.agent_id}-{len(self.ledger.tried)}")
        self.ledger.attempt(attempt.token, self.name)
        try:
            yield attempt
        except Declined:
            self.ledger.drop(attempt.token)
        except ChangesDropped:
            self.ledger.drop(attempt.token)
            raise
        else:
            self.ledger.acknowledge(attempt.version, attempt.token)

    def _edit(self, draft: Any, attempt: Attempt) -> None:
        attempt.version = self.session.version + 1
        draft.messages.append(attempt.token)
        if self.rng.random() < 0.1:
            raise Declined

    @contextmanager
    def _tolerating_faults(self) -> Iterator[None]:
        try:
            yield
        except (ChangeRejected, ChangesDropped, InDoubt, Unavailable) as error:
            if isinstance(error, ChangeRejected) and "raised InDoubt" not in str(error):
                raise
            if self.calm:
                raise BrokenPromise(f"{self.name} got {error!r} without any fault") from error

    # Threads.

    def run(self, hw: headwater.Client) -> None:
        """Several threads, with some calls each."""
        self.hw = hw
        at_once([self._work] * self.rng.choice([2, 4]))

    def _work(self) -> None:
        acts: list[Any] = [self._change] * 6 + [self.session.flush, self._read] * 2
        acts += [self.session.checkpoint, self._transact]
        for act in self.rng.choices(acts, k=5):
            with self._tolerating_faults():
                act()

    def _change(self) -> None:
        with self._attempt() as attempt, self.session.change(level=self._level()) as draft:
            self._edit(draft, attempt)
            time.sleep(self._moment_s())

    def _transact(self) -> None:
        with self._attempt() as attempt, self.hw.transaction() as tx:
            self._edit(tx.change(self.session), attempt)

    def _read(self) -> None:
        for _ in range(3):
            acknowledged = self.ledger.version
            found = self.hw.get(self.ledger.agent_id, level=STRONG)
            self.ledger.check_read(tuple(found.state.messages), found.version, acknowledged)

    # Tasks.

    async def run_async(self, hw: headwater.AsyncClient, *, cancels: bool) -> None:
        """Several tasks, with some calls each."""
        self.async_hw = hw
        works = [self._work_async(cancels) for _ in range(self.rng.choice([2, 4]))]
        errors = [each for each in await asyncio.gather(*works, return_exceptions=True) if each]
        if errors:
            raise min(errors, key=lambda error: isinstance(error, headwater.HeadwaterError))

    async def _work_async(self, cancels: bool) -> None:
        acts: list[Any] = [self._change_async] * 6 + [self.session.flush] * 2
        acts += [self.session.checkpoint, self._transact_async]
        for act in self.rng.choices(acts, k=5):
            with self._tolerating_faults(), suppress(TimeoutError):
                async with asyncio.timeout(10 * self._moment_s() if cancels else None):
                    await act()

    async def _change_async(self) -> None:
        with self._attempt() as attempt:
            async with self.session.change(level=self._level()) as draft:
                self._edit(draft, attempt)
                await asyncio.sleep(self._moment_s())

    async def _transact_async(self) -> None:
        with self._attempt() as attempt:
            async with self.async_hw.transaction() as tx:
                self._edit(await tx.change(self.session), attempt)

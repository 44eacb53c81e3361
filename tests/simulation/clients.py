"""Processes that open agents, change them and read them, by Headwater's public API alone."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Literal

import headwater
from headwater import EVENTUAL, STRONG, WEAK, AgentState
from headwater.errors import (
    AgentExists,
    AgentNotFound,
    AgentOwned,
    ChangesDropped,
    Conflict,
    InDoubt,
    InvalidState,
    PointNotFound,
    Unavailable,
)
from headwater.log.chain import partition_of
from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers
from tests.simulation.crowds import Crowd
from tests.simulation.ledger import BrokenPromise, Ledger, State
from tests.simulation.outside import BOARD, PAYERS, Refused
from tests.simulation.scenario import FAULTS
from tests.support.effect_model import EffectModel, lapse
from tests.support.pages import applied
from tests.support.registers import CLAIM, EXPECTED, RegisterClient

if TYPE_CHECKING:
    from tests.simulation.world import World

LARGE_BYTES = 900_000


class SoftTimeLimit(Exception):
    """What the handler of a signal raises, as Celery's time limit does."""


INTERRUPTS = (SoftTimeLimit, KeyboardInterrupt)


class SlowState(AgentState):
    """Takes as long to be converted as a large one, so that a cancellation comes meanwhile."""

    def to_document(self, *given: Any, **named: Any) -> dict[str, Any]:
        kernel.sim.sleep(kernel.sim.rnd() * 0.2)
        return AgentState.to_document(self, *given, **named)


def tokens(state: Any) -> State:
    """The changes that a state holds."""
    return tuple(state.messages)


class Client:
    """One process. Its main thread works until the world closes, and then stays connected: what it
    still owns it must give back by itself.
    """

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        self.rng = world.sim.rng
        self.has = world.scenario.has
        self.pages: dict[str, tuple[int, Any]] = {}
        self.calm = not any(map(self.has, FAULTS))

    def say(self, text: str) -> None:
        """Add to the story."""
        self.world.say(self.name, text)

    def run(self) -> None:
        """As a supervisor does: an error ends the connection, and it starts anew."""
        while not self.world.closing:
            try:
                self.connect()
            except INTERRUPTS as error:
                self.say(f"interrupted outside of its work: {type(error).__name__}")
            except Unavailable as error:
                self.say(f"could not connect: {error}")
                self.pause(1.0)

    def connect(self) -> None:
        """Work with one connection."""
        with headwater.connect(self.world.config(self.name)) as hw:
            name = f"{self.name}/{self.world.count()}"
            self.registers = RegisterClient(
                hw, name, self.world.events.append, self.rng, self.world.registers
            )
            while not self.world.closing:
                self.turn(hw)
                self.pause(0.3)
            self.disarm()
            if self.has("levels"):
                kernel.sim.sleep(10)  # all have been written by then
                self.registers.read_all()
            self.world.rest()

    def pause(self, most_s: float) -> None:
        """Wait for up to so long."""
        kernel.sim.sleep(self.rng.random() * most_s)

    def disarm(self) -> None:
        """No signal strikes from now on."""
        kernel.sim.running().alarm = None

    def turn(self, hw: headwater.Client) -> None:
        """One thing that a client does."""
        agent_id = self.rng.choice(self.world.agents)
        ledger = self.world.ledgers[agent_id]
        acts: list[Callable[[headwater.Client, Ledger], None]] = [self.own] * 3
        acts += [self.read, self.watch] * self.has("readers")
        acts += [self.change_unclaimed] * self.has("unclaimed")
        acts += [self.change_together, self.read_together] * self.has("transactions")
        acts += [self.fork] * self.has("forks")
        acts += [self.checkpoint, self.list_checkpoints] * self.has("checkpoints")
        acts += [self.pay] * 3 * self.has("effects")
        acts += [self.run_errands] * self.has("effects")
        acts += [self.share] * self.has("shared")
        acts += [self.own_together] * 2 * self.has("crowds")
        acts += [self.decide] * 4 * self.has("decisions")
        acts += [self.send, self.send, self.receive] * self.has("messages")
        acts += [self.use_registers] * 12 * self.has("levels")
        try:
            self.rng.choice(acts)(hw, ledger)
        except EXPECTED as error:
            self.world.check_error(self.name, error)
            self.say(f"{agent_id}: {type(error).__name__}: {str(error)[:100]}")
        except INTERRUPTS as error:
            self.say(f"{agent_id}: interrupted by {type(error).__name__}")
        self.disarm()

    def grow(self, draft: Any) -> None:
        """Some changes are larger than a record."""
        draft.step += 1
        if self.has("large") and self.rng.random() < 0.05:
            draft.data["large"] = bytes(self.rng.randrange(LARGE_BYTES, 2 * LARGE_BYTES))

    def signal(self) -> None:
        """Let a signal strike the main thread within some hundred statements."""
        if self.has("signals") and self.rng.random() < 0.1:
            error = self.rng.choice(INTERRUPTS)()
            delay = 1 + int(self.rng.random() ** 2 * 400)
            kernel.sim.interrupt(kernel.sim.running(), error, delay)

    # Owning.

    def own(self, hw: headwater.Client, ledger: Ledger) -> None:
        """Open an agent, change it some times, and give it up."""
        self.signal()
        with self.open(hw, ledger.agent_id) as session:
            self.say(f"owns {ledger.agent_id} in epoch {session.epoch}")
            work = Work(self, session, ledger)
            work.run()
            if self.has("readers") and self.rng.random() < 0.2:
                work.flush()
                ledger.compare(session.state, session.version, hw.get(ledger.agent_id))
        work.settle()

    def own_together(self, hw: headwater.Client, ledger: Ledger) -> None:
        """Open an agent, and use its session from several threads."""
        with self.open(hw, ledger.agent_id) as session:
            self.crowd(session, ledger).run(hw)

    def crowd(self, session: Any, ledger: Ledger) -> Crowd:
        """Several callers of a session."""
        self.say(f"owns {ledger.agent_id} in epoch {session.epoch}, with several callers")
        return Crowd(self.name, session, ledger, calm=self.calm)

    def send(self, hw: headwater.Client, _ledger: Ledger) -> None:
        """Send messages, from several threads or from one."""
        if self.rng.random() < 0.3:
            self.world.mail.send_together(hw)
        self.signal()
        self.world.mail.send(hw)

    def receive(self, hw: headwater.Client, _ledger: Ledger) -> None:
        """Wait for messages, and take them."""
        self.signal()
        unclaimed = self.has("unclaimed") and self.rng.random() < 0.5
        self.world.mail.take(hw, None if unclaimed else "wait")

    def pay(self, hw: headwater.Client, _ledger: Ledger) -> None:
        """Own an agent that makes effects."""
        tool = self.world.tool
        self.signal()
        with self.open(hw, self.rng.choice(PAYERS)) as session:
            for _ in range(self.rng.choice([1, 3, 10])):
                if self.world.closing:
                    break
                if self.has("restores") and self.rng.random() < 0.1 and session.version > 1:
                    with suppress(PointNotFound):
                        session.restore(max(1, session.version - self.rng.randrange(1, 9)))
                try:
                    tool.work(session)
                except Refused as error:
                    self.say(f"refused: {error}")
                except ChangesDropped, InDoubt:
                    with suppress(ChangesDropped):
                        session.flush()

    def run_errands(self, hw: headwater.Client, _ledger: Ledger) -> None:
        """A new agent makes effects with keys and without, from several threads."""
        model, choice = EffectModel(hw, f"errand-{self.world.count()}"), self.rng.choice
        try:
            for _ in range(10):
                acts = [partial(model.step, reset=self.rng.random() < 0.3)] * 4
                acts += [partial(model.keyed, choice(["charge", "search"]), choice("ab"))] * 2
                acts += [partial(model.reopen, hw)]
                choice([*acts, model.restore, partial(lapse, hw), model.unstorable])()
                if self.rng.random() < 0.7:
                    model.keyless(choice([1, 2]))
        except (*EXPECTED, PointNotFound) as error:
            if self.calm and not isinstance(error, PointNotFound):
                raise BrokenPromise(f"{self.name} got {error!r} without any fault") from error
        finally:
            model.agent.release_soon()

    def share(self, hw: headwater.Client, _ledger: Ledger) -> None:
        """Write to the shared state."""
        state = hw.shared(BOARD)
        self.signal()
        for _ in range(self.rng.choice([1, 3])):
            self.world.board.write(state, f"{self.name}-{self.world.count()}")

    @contextmanager
    def open(self, hw: headwater.Client, agent_id: str) -> Iterator[headwater.Session]:
        """The agent's session; the block's end settles what is in flight and releases the agent."""
        if not (self.has("many") and self.rng.random() < 0.6):
            claim: Literal["wait", "refuse"] = "wait" if self.rng.random() < 0.7 else "refuse"
            with hw.agent(agent_id, claim=claim, timeout=CLAIM) as session:
                yield session
            return
        for opened in hw.open_many([agent_id], timeout=CLAIM):
            if opened.session is None:
                raise opened.error or AgentOwned(agent_id)
            try:
                yield opened.session
            finally:
                opened.session.release()
            return

    # Without owning.

    def read(self, hw: headwater.Client, ledger: Ledger) -> None:
        """A reader sees all that was acknowledged before, unless a former leader answers."""
        events = brokers.cluster.topics[self.world.topic("events")]
        log = events[partition_of(ledger.agent_id.encode(), len(events))]
        acknowledged, stale_answers = ledger.version, log.stale_answers
        try:
            found = hw.get(ledger.agent_id)
        except AgentNotFound:
            if acknowledged and log.stale_answers == stale_answers:
                raise
            return
        if log.stale_answers > stale_answers:
            acknowledged = 0
        ledger.check_read(tokens(found.state), found.version, acknowledged)

    def watch(self, hw: headwater.Client, ledger: Ledger) -> None:
        """A page that resumes a watch gets each version once, and has its state."""
        version, page = self.pages.get(ledger.agent_id, (0, None))
        with suppress(AgentNotFound):
            for update in islice(hw.watch(ledger.agent_id, after=version, timeout=0.3), 50):
                if not update.reset and update.version != version + 1:
                    raise BrokenPromise(f"a watch at version {version} got {update.version}")
                version, page = self.pages[ledger.agent_id] = update.version, applied(page, update)
                ledger.check_read(tuple(page["messages"]), version, 0)

    def change_unclaimed(self, hw: headwater.Client, ledger: Ledger) -> None:
        """Changes by compare-and-set."""
        with hw.agent(ledger.agent_id, claim=None) as session:
            for _ in range(self.rng.choice([1, 3])):
                token = self.world.token(ledger, self.name)
                self.signal()
                try:
                    with session.change() as state:
                        state.messages.append(token)
                except Conflict:
                    ledger.drop(token)
                    raise
                ledger.confirm(token)

    def decide(self, hw: headwater.Client, _ledger: Ledger) -> None:
        """Unchanged values, blocks that raise, and transactions that read more than they write."""
        self.world.decisions.make(hw)

    def change_together(self, hw: headwater.Client, ledger: Ledger) -> None:
        """A transaction of several agents, the first of which this process may own."""
        if self.rng.random() < 0.5:
            self._transact(hw, ledger, ledger.agent_id)
            return
        with self.open(hw, ledger.agent_id) as session:
            self._transact(hw, ledger, session)
            with suppress(ChangesDropped):
                session.flush()
            Work(self, session, ledger).change()

    def _transact(
        self, hw: headwater.Client, ledger: Ledger, agent: str | headwater.Session
    ) -> None:
        others = [each for each in self.world.agents if each != ledger.agent_id]
        names = [ledger.agent_id, *self.rng.sample(others, min(len(others), 2))]
        made = {name: self.world.token(self.world.ledgers[name], self.name) for name in names}
        self.world.transactions.append(made)
        self.signal()
        tx = hw.transaction()
        try:
            with tx:
                for name, token in made.items():
                    given = agent if name == ledger.agent_id else name
                    tx.change(given).messages.append(token)
        finally:
            self.disarm()
            with suppress(Unavailable):  # then it stays unknown
                outcome = tx.settle()
                self.say(f"a transaction of {', '.join(names)} is committed: {outcome}")
                self.conclude(made, committed=outcome)

    def conclude(self, made: Mapping[str, str], *, committed: bool) -> None:
        """The outcome of a transaction is known."""
        for name, token in made.items():
            ledger = self.world.ledgers[name]
            (ledger.confirm if committed else ledger.drop)(token)

    def read_together(self, hw: headwater.Client, ledger: Ledger) -> None:
        """A reader that has seen one change of a transaction sees the others, too."""
        made = [each for each in self.world.transactions if ledger.agent_id in each]
        if not made:
            return
        chosen = self.rng.choice(made)
        with suppress(AgentNotFound):
            found = {name: tokens(hw.get(name, level=STRONG).state) for name in chosen}
            self.world.check_whole(chosen, found)

    def use_registers(self, _hw: headwater.Client, _ledger: Ledger) -> None:
        """Write registers, or read them, for a moment."""
        self.registers.use()

    def fork(self, hw: headwater.Client, ledger: Ledger) -> None:
        """Begin another agent with a state of this one."""
        if not ledger.version:
            return
        version = max(1, ledger.version - int(self.rng.random() ** 2 * 30))
        new_id = f"fork-{self.world.count()}"
        try:
            made = hw.fork(ledger.agent_id, version, new_id)
        except (PointNotFound, AgentExists) as error:
            self.say(f"{ledger.agent_id}: no fork: {str(error)[:100]}")
            return
        self.world.ledgers[new_id] = Ledger(new_id, tokens(made.state), made.version)
        self.world.agents.append(new_id)
        self.say(f"forked {ledger.agent_id} at version {version} as {new_id}")

    def checkpoint(self, hw: headwater.Client, ledger: Ledger) -> None:
        """Keep the moment of an agent, whoever owns it."""
        if not ledger.version:
            return
        try:
            made = hw.checkpoint(ledger.agent_id, label=self.name)
        except AgentNotFound:
            # An isolated broker that still claims to lead does not know the newest agents.
            if not self.has("isolations"):
                raise
            return
        self.world.keep(ledger, made)

    def list_checkpoints(self, hw: headwater.Client, ledger: Ledger) -> None:
        """A checkpoint that was reported as made is listed from then on."""
        made = [name for name, (owner, _) in self.world.kept.items() if owner is ledger]
        if not made or self.has("isolations"):
            return
        listed = {each.checkpoint_id for each in hw.checkpoints(ledger.agent_id)}
        for name in made:
            if name not in listed:
                raise BrokenPromise(f"{ledger.agent_id}: checkpoint {name} is not listed")


class Work:
    """What a process does with an agent that it owns."""

    def __init__(self, client: Client, session: headwater.Session, ledger: Ledger) -> None:
        self.client, self.session, self.ledger = client, session, ledger
        self.rng, self.has = client.rng, client.has
        self.in_flight: dict[int, str] = {}

    def run(self) -> None:
        """Some changes, then the end of the session."""
        for _ in range(self.rng.choice([3, 10, 40])):
            if self.client.world.closing:
                break
            self.step()
            if self.rng.random() < 0.3:
                self.client.pause(10 ** (self.rng.random() * 3 - 2.5))
            if self.has("retention") and self.rng.random() < 0.02:
                self.client.pause(15)  # events are deleted meanwhile

    def step(self) -> None:
        """One change, checkpoint or restore."""
        self.client.signal()
        try:
            choice = self.rng.random()
            if self.has("checkpoints") and choice < 0.05:
                made = self.session.checkpoint(label=self.client.name)
                self.client.world.keep(self.ledger, made)
            elif self.has("restores") and choice < 0.1 and self.session.version > 1:
                self.restore()
            elif 0.1 < choice < 0.13:
                self.change_invalid()
            else:
                self.change()
            if self.rng.random() < 0.1:
                self.flush()
        except INTERRUPTS as error:
            self.client.say(f"{self.ledger.agent_id}: interrupted by {type(error).__name__}")
        except ChangesDropped as error:
            self.drop(error)
        except InDoubt, Conflict:  # the latter from a replace() after an interruption
            self.flush()

    def change(self) -> None:
        """One change of any kind."""
        token = self.client.world.token(self.ledger, self.client.name)
        wait = self.rng.random() < 0.7
        level = STRONG if self.rng.random() < 0.2 else EVENTUAL
        level = level if wait else WEAK
        if self.rng.random() < 0.1:
            state = self.session.copy()
            state.messages.append(token)
            self.session.replace(state, level=level)
        else:
            with self.session.change(level=level) as draft:
                draft.messages.append(token)
                self.client.grow(draft)
        self.in_flight[self.session.version] = token
        if wait:
            self.settle()

    def change_invalid(self) -> None:
        """A change that must be refused, and leave no trace."""
        token = self.client.world.token(self.ledger, self.client.name)
        self.ledger.drop(token)
        with suppress(InvalidState):
            with self.session.change(level=WEAK) as draft:
                draft.messages.append(token)
                draft.max_steps = draft.step - 1
            raise BrokenPromise(f"{self.ledger.agent_id}: an invalid state was published")

    def restore(self) -> None:
        """Go back to an older version."""
        self.flush()
        target = max(1, self.session.version - int(self.rng.random() ** 2 * 20))
        self.ledger.restores_tried.add(target)
        try:
            restored = self.session.restore(target)
        except PointNotFound as error:
            self.client.say(f"{self.ledger.agent_id}: not restored: {str(error)[:100]}")
            return
        if restored.changed:
            self.ledger.acknowledge_restore(restored.version, target)

    def settle(self) -> None:
        """All changes so far were reported as made."""
        for version, token in self.in_flight.items():
            self.ledger.acknowledge(version, token)
        self.in_flight.clear()

    def drop(self, error: ChangesDropped) -> None:
        """Some changes were reported as not made; flush() tells of the others."""
        self.client.say(f"{self.ledger.agent_id}: dropped {error.versions}")
        for version in error.versions:
            if token := self.in_flight.pop(version, None):
                self.ledger.drop(token)

    def flush(self) -> None:
        """Learn which changes count; again while the brokers do not answer."""
        for attempt in range(4):
            try:
                self.session.flush()
            except ChangesDropped as error:
                self.drop(error)
            except InDoubt, Unavailable:
                if attempt == 3:
                    raise
                continue
            self.settle()
            return


class AsyncClient(Client):
    """A process with an event loop, whose awaits are cancelled at any moment."""

    def connect(self) -> None:
        asyncio.run(self.main())

    async def main(self) -> None:
        """Two tasks that share a connection."""
        async with headwater.connect(self.world.config(self.name)) as hw:
            async with asyncio.TaskGroup() as group:
                for _ in range(self.rng.choice([1, 2])):
                    group.create_task(self.work(hw))
            await asyncio.Event().wait()  # until the run ends

    async def work(self, hw: headwater.AsyncClient) -> None:
        """Turns, each of which may be cancelled."""
        while not self.world.closing:
            agent_id = self.rng.choice(self.world.agents)
            transacts = self.has("transactions") and self.rng.random() < 0.3
            act = self.transact_async if transacts else self.own_async
            if self.has("crowds") and self.rng.random() < 0.4:
                act = self.own_together_async
            if self.has("messages") and self.rng.random() < 0.3:
                act = self.correspond_async
            try:
                async with asyncio.timeout(self.patience(3.0)):
                    await act(hw, self.world.ledgers[agent_id])
            except TimeoutError:
                self.say(f"{agent_id}: cancelled")
            except EXPECTED as error:
                self.world.check_error(self.name, error)
                self.say(f"{agent_id}: {type(error).__name__}: {str(error)[:100]}")
            await asyncio.sleep(self.rng.random() * 0.2)

    async def correspond_async(self, hw: headwater.AsyncClient, _ledger: Ledger) -> None:
        """Send messages, or take some."""
        if self.rng.random() < 0.6:
            await self.world.mail.send_async(hw, self.patience)
        else:
            await self.world.mail.take_async(hw)

    def patience(self, most_s: float) -> float | None:
        """How long the client waits before it cancels."""
        if not self.has("cancels"):
            return None
        return most_s * float(10 ** (-3 * self.rng.random()))

    async def transact_async(self, hw: headwater.AsyncClient, ledger: Ledger) -> None:
        """A transaction, which may be cancelled at its end, too."""
        names = dict.fromkeys([ledger.agent_id, *self.world.agents[:2]])
        made = {name: self.world.token(self.world.ledgers[name], self.name) for name in names}
        self.world.transactions.append(made)
        tx = hw.transaction()
        try:
            async with tx:
                for name, token in made.items():
                    (await tx.change(name)).messages.append(token)
        except BaseException:
            if tx.committed is False:
                self.conclude(made, committed=False)
            raise
        self.conclude(made, committed=True)

    async def own_together_async(self, hw: headwater.AsyncClient, ledger: Ledger) -> None:
        """Open an agent, and use its session from several tasks."""
        async with hw.agent(ledger.agent_id, timeout=CLAIM) as session:
            await self.crowd(session, ledger).run_async(hw, cancels=self.has("cancels"))

    async def own_async(self, hw: headwater.AsyncClient, ledger: Ledger) -> None:
        """Open an agent, change it some times, and give it up."""
        async with hw.agent(ledger.agent_id, timeout=CLAIM) as session:
            self.say(f"owns {ledger.agent_id} in epoch {session.epoch} (async)")
            for _ in range(self.rng.choice([3, 10])):
                if self.world.closing:
                    break
                try:
                    async with asyncio.timeout(self.patience(0.3)):
                        await self.change_async(session, ledger)
                except TimeoutError:
                    if self.rng.random() < 0.5:  # or else the next change finds out
                        await self._flush_async(session)
                except InDoubt, ChangesDropped, Conflict:  # the last from a stale replace()
                    await self._flush_async(session)
                await asyncio.sleep(self.rng.random() * 0.05)
            if self.has("readers") and self.rng.random() < 0.2:
                await self._flush_async(session)
                ledger.compare(session.state, session.version, await hw.get(ledger.agent_id))

    async def change_async(self, session: headwater.AsyncSession, ledger: Ledger) -> None:
        """One change of any kind."""
        token = self.world.token(ledger, self.name)
        level = STRONG if self.rng.random() < 0.2 else EVENTUAL
        if self.rng.random() < 0.3:
            state: AgentState = session.copy()
            if self.has("cancels") and self.rng.random() < 0.2:
                state = SlowState.from_document(session.agent_id, state.to_document())
            state.messages.append(token)
            await session.replace(state, level=level)
        else:
            async with session.change(level=level) as draft:
                draft.messages.append(token)
                self.grow(draft)
        ledger.acknowledge(session.version, token)

    async def _flush_async(self, session: headwater.AsyncSession) -> None:
        """Settle what a cancelled call left in doubt."""
        with suppress(ChangesDropped):
            await session.flush()

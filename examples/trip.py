"""A trip books a flight, a hotel and a car. If one is sold out, it refunds the others.

Run it with `python examples/trip.py`, which needs no Kafka.
"""

from headwater import Done, Failed, HostedAgent
from headwater.testing import Harness

PARTS = ("flight", "hotel", "car")


class SoldOut(Exception):
    """The supplier has booked nothing."""


class Supplier:
    """Stands in for the supplier's API, which can look a request up by its reference."""

    def __init__(self, sold_out: tuple[str, ...] = ()) -> None:
        self.sold_out = set(sold_out)
        self.requests: list[str] = []

    def book(self, reference: str, part: str) -> None:
        """Book a part, or raise `SoldOut`."""
        if part in self.sold_out:
            self.sold_out.remove(part)  # a later request would get one
            raise SoldOut(part)
        self.requests.append(reference)

    def refund(self, reference: str) -> None:
        """Refund a booking."""
        self.requests.append(reference)


class Trip(HostedAgent):
    """Each run has a number, which is part of its keys: an undone booking stays recorded."""

    supplier = Supplier()
    continues_after_clean_up = True

    def key(self, agent, action, part):
        """The effect's key, and the supplier's reference."""
        return f"{agent.state.task}/{agent.state.step}/{action}-{part}"

    def step(self, agent):
        """Book all parts."""
        for part in PARTS:
            key = self.key(agent, "book", part)
            try:
                with agent.effect("book", key=key) as effect:
                    effect.run(self.supplier.book, key, part)
            except SoldOut:
                agent.effect.withdraw(key)  # the error proves that nothing was booked
                return Failed(f"no {part} is left")
        return Done("booked")

    def on_failure(self, agent):
        """Refund what this run has booked, and give the next run new keys."""
        for part in reversed(PARTS):
            booking = agent.effect.find(self.key(agent, "book", part))
            if booking and booking.finished:
                key = self.key(agent, "refund", part)
                with agent.effect("refund", key=key) as effect:
                    effect.run(self.supplier.refund, key)
        with agent.change() as state:
            state.step += 1
            state.then(Done())  # in the same change, or a crash would raise the step twice

    def decide_effects(self, agent, effects):
        """After a crash or a timeout, ask the supplier what happened."""
        for effect in effects:
            if effect.key in self.supplier.requests:
                agent.effect.confirm(effect.key)
            else:
                agent.effect.withdraw(effect.key)


if __name__ == "__main__":
    Trip.supplier = Supplier(sold_out=("car",))
    with Harness(Trip) as harness:
        harness.start("trip-7", kind=Trip, task="order-7")
        print(harness.status("trip-7"), Trip.supplier.requests)
        harness.send("trip-7", "try again", start=Trip)
        print(harness.result("trip-7"), Trip.supplier.requests[4:])

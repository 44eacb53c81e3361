"""Tests of agents without Kafka: send messages, advance time, and crash at every point."""

from headwater.testing.harness import Harness, crash_at_every_point
from headwater.testing.transactions import SentRecord

__all__ = ["Harness", "SentRecord", "crash_at_every_point"]

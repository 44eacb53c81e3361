"""Tests of agents without Kafka: send messages, advance time, and crash at every point."""

from headwater.testing.harness import Harness, crash_at_every_point

__all__ = ["Harness", "crash_at_every_point"]

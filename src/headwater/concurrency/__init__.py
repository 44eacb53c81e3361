"""Clocks, threads and background loops. Nothing here knows agents or Kafka."""

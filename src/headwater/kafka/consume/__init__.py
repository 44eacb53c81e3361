"""Reads partitions by offset, without a consumer group."""

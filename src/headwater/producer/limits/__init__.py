"""Concurrency and rate limits across the fleet."""

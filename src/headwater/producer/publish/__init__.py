"""Sends a session's records to `events`, and learns whether each one counts."""

"""Inboxes, limits, source progress and dead letters, as the log holds them."""

"""Sends messages to inboxes, and receives them."""

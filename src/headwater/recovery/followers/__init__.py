"""Keeps recovered states up to date from the log."""

"""Completes unfinished acts, and keeps `routes` consistent with the log."""

"""Completes unfinished acts, and keeps `routes` as the log says."""

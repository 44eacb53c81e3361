"""Headwater's own entries in a state: effects, journal, inbox, children and outcome."""

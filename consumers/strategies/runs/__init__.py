"""Admits recoveries, runs them, and records each step."""

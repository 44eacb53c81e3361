"""Escalates to people what no strategy repairs."""

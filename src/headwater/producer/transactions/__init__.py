"""Atomic changes of several agents, outputs and input offsets."""

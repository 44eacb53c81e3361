"""Finds agents, and reads their status and result."""

"""Starts, stops, cancels, restores and deletes agents, for clients, nodes, services and tests."""

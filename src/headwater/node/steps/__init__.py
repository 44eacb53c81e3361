"""Runs the steps of a node's agents, and enforces their deadlines."""

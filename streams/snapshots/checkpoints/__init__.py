"""Automatic checkpoints."""

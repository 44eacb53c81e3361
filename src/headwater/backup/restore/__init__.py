"""Fills an empty cluster from a backup, and repairs what refers to lost records."""

"""The background audit, which compares stored states with their events."""

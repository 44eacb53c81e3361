"""Commands that back up, verify, repair and rebuild stored data."""

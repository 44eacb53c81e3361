"""Checks that pause a turn whose rerun would not do what its first run did."""

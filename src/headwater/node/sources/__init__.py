"""Delivers the records of an application's topics to agents."""

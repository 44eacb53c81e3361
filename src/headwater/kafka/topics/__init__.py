"""Headwater's topics: their settings, ACLs and creation, and checks that they are intact."""

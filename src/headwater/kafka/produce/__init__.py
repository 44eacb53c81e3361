"""Produces records, and waits until the brokers have stored them."""

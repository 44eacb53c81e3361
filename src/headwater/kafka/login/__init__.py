"""Logins to brokers: OAuth tokens, their providers, and TLS for clients written in Python."""

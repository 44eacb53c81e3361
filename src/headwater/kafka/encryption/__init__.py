"""Encrypts record values in the clients, with the data keys of the topic `keys`."""

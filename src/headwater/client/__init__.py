"""A process's connection to Headwater."""

from headwater.client.sync import Client

__all__ = ["Client"]

"""The producer library: sessions that own agents, and publish their changes to `events`."""

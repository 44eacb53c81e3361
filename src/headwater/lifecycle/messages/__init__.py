"""Messages that act on a life: they start an agent, call it, or stop its turn."""

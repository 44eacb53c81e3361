"""Which node runs each agent, and which node should."""

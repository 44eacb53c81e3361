"""Which agents a node claims, releases and hands over, and what it does when fenced."""

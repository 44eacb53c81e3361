"""Latency, quotas, leaders, clocks and faults of brokers, as a client observes them."""

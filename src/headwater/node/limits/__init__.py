"""Back-pressure: admission control, and the queues of `max_running`."""

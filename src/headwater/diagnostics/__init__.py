"""Safe text for logs and terminals, tracing, and crash points for fault tests."""

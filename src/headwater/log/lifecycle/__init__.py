"""What the log says of an agent's life: start, steps, waits, end and deletion."""

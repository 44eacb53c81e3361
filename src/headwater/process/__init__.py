"""Services as processes: their start and stop, and their supervision."""

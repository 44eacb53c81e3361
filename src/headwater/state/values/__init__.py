"""The values that a state can hold: their conversion, size and encoding."""

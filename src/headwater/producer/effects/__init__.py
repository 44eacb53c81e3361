"""Effects: calls outside of Headwater whose results are recorded in the state."""

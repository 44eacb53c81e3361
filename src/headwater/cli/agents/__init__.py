"""Commands that inspect, control and change agents."""

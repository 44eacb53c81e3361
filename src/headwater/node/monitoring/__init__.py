"""What a node reports: heartbeats, health, metrics and resources."""

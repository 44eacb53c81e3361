"""Fetches Kafka's jars, and finds a Java that runs them."""

"""Commands that run processes: a local Kafka, services, nodes and the web server."""

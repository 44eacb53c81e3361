"""The edge to Kafka: creates the clients, and turns Kafka's errors into Headwater's."""

"""The life of an agent: its acts and their rules, for clients, nodes, services and the Harness."""

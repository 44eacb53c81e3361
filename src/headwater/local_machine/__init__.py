"""This machine: the user's directories, processes, and the local Kafka clusters that run on it."""

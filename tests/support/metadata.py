"""What a client's `list_topics` returns, for doubles of clients."""

from confluent_kafka.admin import ClusterMetadata, PartitionMetadata, TopicMetadata


def cluster_metadata(topic, timeout=None, leader=1):
    """A topic of one partition, as its leader describes it."""
    cluster, found, partition = ClusterMetadata(), TopicMetadata(), PartitionMetadata()
    partition.id, partition.leader = 0, leader
    found.topic, found.partitions = topic, {0: partition}
    cluster.topics, cluster.orig_broker_id = {topic: found}, leader
    return cluster

"""A Kafka in memory, with the behaviour of librdkafka's clients."""

from __future__ import annotations

from typing import Any


def install() -> None:
    """Before the project is imported."""
    import confluent_kafka
    import confluent_kafka.admin

    from tests.simulation.broker.admin import AdminClient
    from tests.simulation.broker.consumer import Consumer
    from tests.simulation.broker.producer import Producer

    names: Any = confluent_kafka
    for module in (names, names.cimpl):
        module.Producer, module.Consumer = Producer, Consumer
    names.admin.AdminClient = AdminClient

"""DBOS in the benchmark `intake`: its Kafka consumer, which starts workflows through its queue.

The queue is unordered, which is DBOS's cheapest: each record here is a ticket of its own.
"""

from __future__ import annotations

import asyncio
import json

from dbos import DBOS, KafkaMessage

from benchmarks.engine_app import READY, SETTINGS
from benchmarks.intake_load import TICKETS, classify

_classify = DBOS.step()(classify)


async def _worker() -> None:
    config = {"name": "intake", "system_database_url": SETTINGS["database"], "enable_otlp": False}
    DBOS(config=config | {"executor_id": SETTINGS["name"], "log_level": "WARNING"})

    @DBOS.kafka_consumer({"bootstrap.servers": SETTINGS["kafka"], "group.id": "dbos"}, [TICKETS])
    @DBOS.workflow(name="ticket")
    async def _ticket(message: KafkaMessage) -> str:
        return await _classify(json.loads(message.value))

    DBOS.launch()
    print(READY, flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(_worker())

"""`python -m examples.support_desk`: Headwater's services, a node and three tickets."""

from contextlib import closing, suppress

import headwater
from examples.mock_server import FiveAtOnce, local_fleet
from examples.support_desk.topics import create_topics, results, submit

with suppress(KeyboardInterrupt), local_fleet("examples.support_desk.agents", FiveAtOnce()):
    create_topics()
    submit((1, '{"id": 1, "customer": "ann", "text": "It does not start."}'))
    submit((2, '{"id": 2, "customer": "bob", "text": "It arrived broken.", "refund": 120}'))
    submit((3, '{"id": 3, "customer": "eve", "text": "It never arrived.", "refund": 80}'))
    with headwater.connect() as hw, closing(results()) as consumer:
        hw.schedule("digest", kind="Digest", cron="0 2 * * *", zone="Europe/Berlin")
        while True:
            if (record := consumer.poll(0.5)) and not record.error():
                print(record.key().decode(), record.value().decode(), flush=True)

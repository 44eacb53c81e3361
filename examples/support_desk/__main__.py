"""`python -m examples.support_desk`: Headwater's services, a node and three tickets."""

import json
from contextlib import closing, suppress

import headwater
from examples.mock_server import FiveAtOnce, local_fleet
from examples.support_desk.topics import create_topics, results, submit

TICKETS = (
    {"id": 1, "customer": "ann", "text": "It does not start."},
    {"id": 2, "customer": "bob", "text": "It arrived broken.", "refund": 120},
    {"id": 3, "customer": "eve", "text": "It never arrived.", "refund": 80},
)

with suppress(KeyboardInterrupt), local_fleet("examples.support_desk.agents", FiveAtOnce()):
    create_topics()
    with headwater.connect() as hw:
        hw.schedule("digest", kind="Digest", cron="0 2 * * *", zone="Europe/Berlin")
    submit(*((ticket["id"], json.dumps(ticket)) for ticket in TICKETS))
    with closing(results()) as consumer:
        while True:
            if (record := consumer.poll(0.5)) and not record.error():
                print(record.key().decode(), record.value().decode(), flush=True)

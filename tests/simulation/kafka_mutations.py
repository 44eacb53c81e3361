"""Defects that rely on Kafka or librdkafka for more than they promise."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_KAFKA = (
    Mutation(
        name="report-without-offset-trusted",
        module="headwater.kafka.producer",
        replace={
            'self._holds = "transactional.id" not in properties': "self._holds = False",
            "        error = self.error_of(error, message)\n": (
                "        message = Message(key=message.key(), value=message.value(),"
                " partition=message.partition(), offset=message.offset() or 0)\n"
            ),
        },
        seeds=30,
        only=("newcomers", "unclaimed", "crowds", "kills"),
    ),
    Mutation(
        name="end-taken-for-start",
        module="headwater.kafka.offsets",
        replace={"if found is None or not 0 < found[0] == found[1]:": "if True:"},
        seeds=30,
        only=("newcomers", "readers", "kills"),
    ),
    Mutation(
        name="resent-end-unnoticed",
        # The delayed original of a commit ends the producer's next transaction halfway.
        module="headwater.kafka.resent_ends",
        replace={"self.was_unanswered = True": "pass"},
        seeds=20,
        only=("resends", "transactions"),
    ),
    Mutation(
        name="failed-writer-kept",
        # After a fatal error, a tier saves nothing until its process restarts.
        module="headwater.kafka.writer",
        replace={"BaseException:\n            self.close()\n": "BaseException:\n"},
        seeds=10,
        only=("archives",),
    ),
)

"""Defects that rely on Kafka or librdkafka for more than they promise."""

from __future__ import annotations

from tests.simulation.mutation import Mutation

OF_KAFKA = (
    Mutation(
        name="report-without-offset-trusted",
        module="headwater.kafka.produce.checked_producer",
        replace={
            'self._holds = "transactional.id" not in properties': "self._holds = False",
            "        error = self.error_of(error, message)\n": (
                "        message = Message(key=message.key(), value=message.value(),"
                " partition=message.partition(), offset=message.offset() or 0)\n"
            ),
        },
        seeds=30,
        found_by=7,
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
        module="headwater.kafka.health.resent_commits",
        replace={"self.was_unanswered = True": "pass"},
        seeds=20,
        found_by=13,
        only=("resends", "transactions"),
    ),
    Mutation(
        name="failed-writer-kept",
        # After a fatal error, a writer fails until its process restarts.
        module="headwater.kafka.produce.writer",
        replace={"BaseException:\n            self.close()\n": "BaseException:\n"},
        seeds=10,
        only=("archives",),
    ),
    Mutation(
        name="sequence-error-terminal",
        module="headwater.kafka.errors",
        replace={"        KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER,\n": ""},
        seeds=30,
        found_by=5,
        only=("sequences", "unclaimed", "checkpoints"),
    ),
    Mutation(
        name="leaders-sought-by-a-timer",
        # After 50 ms of silence, a client asks for metadata every 30 ms.
        module="headwater.kafka.health.leaders",
        replace={
            "if seconds < max(usual_s, self.known.patience_s(_SILENCE_S)):": "if False:",
            "jittered(self.known.patience_s(gap_s))": "0.03",
            "min(timeout_s, _LONGEST_ANSWER_S)": "0.03",
            "began_s + REQUEST_TIMEOUT_S": "began_s",
        },
        seeds=5,
        only=("steady",),
    ),
    Mutation(
        name="offsets-asked-by-a-timer",
        # A reader repeats a request for offsets after 250 ms.
        module="headwater.kafka.consume.scanner",
        replace={
            "back_off(attempt, patience_s, longest_s)": "0.25",
            "self._consumer, topic, timeout_s)": "self._consumer, topic, 0.25)",
        },
        seeds=10,
        only=("steady",),
    ),
    Mutation(
        name="repeated-note-counted",
        # A note that is stored twice moves its checkpoint to a later version.
        module="streams.snapshots.accumulator",
        replace={"elif self._noted.add(agent, change, note.id):": "elif True:"},
        seeds=60,
        found_by=8,
        only=("duplicates", "checkpoints", "congestion"),
        focus="duplicates",
    ),
)

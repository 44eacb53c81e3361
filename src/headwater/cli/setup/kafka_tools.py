"""Command lines of Kafka's own tools, for an administrator."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from headwater.diagnostics.text import shell_line

if TYPE_CHECKING:
    from confluent_kafka.admin import NewTopic

    from headwater.kafka.topics.acls import AccessRight
    from headwater.kafka.topics.open_transactions import OpenTransaction
    from headwater.kafka.topics.setup import TopicProblem


@dataclass(frozen=True, slots=True, kw_only=True)
class KafkaTools:
    """The tools for one cluster. ``command_config`` is a file with the administrator's credentials;
    None if the brokers ask for none.
    """

    bootstrap_servers: str
    command_config: str | None = None

    def create(self, topic: NewTopic) -> str:
        """Create a topic."""
        settings = [f"--config={key}={value}" for key, value in (topic.config or {}).items()]
        return self._line(
            "kafka-topics.sh", "--create", "--if-not-exists", "--topic", topic.topic,
            "--partitions", str(topic.num_partitions),
            "--replication-factor", str(topic.replication_factor), *settings,
        )  # fmt: skip

    def correct(self, problem: TopicProblem) -> str:
        """Give a topic the partitions or the setting that it lacks."""
        if problem.setting is None:
            number = str(problem.needed)
            return self._line(
                "kafka-topics.sh", "--alter", "--topic", problem.topic, "--partitions", number
            )
        value = f"[{problem.needed}]" if "," in problem.needed else problem.needed
        return self._line(
            "kafka-configs.sh", "--alter", "--entity-type", "topics", "--entity-name",
            problem.topic, "--add-config", f"{problem.setting}={value}",
        )  # fmt: skip

    def allow(self, principal: str, right: AccessRight) -> str:
        """Grant a right."""
        operations = [word for each in right.operations for word in ("--operation", each)]
        names = [word for each in right.names for word in (f"--{right.resource}", each)]
        prefixed = ["--resource-pattern-type", "prefixed"] if right.prefixed else []
        return self._line(
            "kafka-acls.sh", "--add", "--allow-principal", principal, *operations, *names, *prefixed
        )

    def abort(self, transaction: OpenTransaction) -> str:
        """Abort an open transaction."""
        return self._line(
            "kafka-transactions.sh", "abort", "--topic", transaction.topic,
            "--partition", str(transaction.partition), "--start-offset", str(transaction.offset),
        )  # fmt: skip

    def _line(self, tool: str, *words: str) -> str:
        credentials = ["--command-config", self.command_config] if self.command_config else []
        return shell_line(
            [tool, "--bootstrap-server", self.bootstrap_servers, *credentials, *words]
        )

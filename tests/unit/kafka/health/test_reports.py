"""What processes report while brokers or topics are gone."""

import threading
from concurrent.futures import Future
from unittest.mock import Mock

from confluent_kafka import KafkaError, KafkaException

from consumers.backup.job import Backup
from headwater import Config
from headwater.cli.run import web_server
from headwater.kafka.topics import guard

CONFIG = Config(bootstrap_servers="127.0.0.1:1")


def test_the_web_server_is_not_ready_while_kafka_does_not_answer(monkeypatch):
    def problem_after(answer):
        monkeypatch.setattr(guard, "ask_ids", lambda *_: {"events": answer})
        topics.check(now=True)
        return server.problem()

    answered, failed, stop = Future(), Future(), threading.Event()
    answered.set_result("id")
    failed.set_exception(KafkaException(KafkaError(KafkaError._TIMED_OUT)))
    stop.set()
    topics = guard.TopicGuard(CONFIG, {"events": "id"})
    monkeypatch.setattr(guard.clients, "admin", Mock())
    monkeypatch.setattr(web_server, "Client", Mock())
    monkeypatch.setattr(web_server, "app", Mock())
    monkeypatch.setattr(web_server, "guard_of", lambda _: topics)
    server = web_server.WebServer([], web_server.on_loopback)
    server._connect(CONFIG, stop)
    found = [problem_after(each) for each in (failed, answered, failed, failed, answered)]
    assert found == ["", "", "", "Kafka does not answer", ""]


def test_a_backup_without_a_complete_copy_logs_no_lag(caplog):
    with caplog.at_level("INFO", "headwater"):
        Backup(CONFIG, Mock())._report()
    assert "lag unknown" in caplog.text

"""A starting process checks each topic once; any other connection checks all."""

import pytest

from headwater import Config
from headwater.errors import TopicMismatch
from headwater.kafka.topics.settings_cache import checking_once, unchecked
from headwater.kafka.topics.setup import ALL, FLEET

CONFIG = Config(bootstrap_servers="unused")


def check(specs, config=CONFIG):
    with unchecked(config, specs) as due:
        return due


def test_only_topics_that_passed_are_skipped(monkeypatch):
    monkeypatch.setattr("headwater.kafka.topics.settings_cache._START_S", 3600.0)
    with checking_once():
        with pytest.raises(TopicMismatch), unchecked(CONFIG, ALL):
            raise TopicMismatch("wrong")
        assert [check(ALL), check(ALL + FLEET), check(ALL)] == [ALL, FLEET, ()]
        assert check(ALL, CONFIG.with_(prefix="other.")) == ALL
    assert check(ALL) == ALL


def test_a_later_restart_of_a_service_checks_again(monkeypatch):
    monkeypatch.setattr("headwater.kafka.topics.settings_cache._START_S", -1.0)
    with checking_once():
        assert [check(ALL), check(ALL)] == [ALL, ALL]

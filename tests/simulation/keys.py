"""Encrypted runs: a key management service that a process cannot reach, and rotations meanwhile."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import headwater.kafka.encryption.encrypted_clients
import headwater.kafka.encryption.key_cache
from headwater.encryption import DataKey
from headwater.encryption.keys import LocalMasterKey
from headwater.encryption.records import RecordOpener, data_key_of, record_place
from headwater.errors import RetryableError
from headwater.kafka.encryption.data_keys import rotate_keys
from headwater.kafka.topics.setup import connect_topics
from headwater.wire import codec
from tests.simulation import kernel
from tests.simulation.broker import cluster as brokers
from tests.simulation.broker import log
from tests.simulation.ledger import BrokenPromise

headwater.kafka.encryption.key_cache._REFRESH_S = 3.0
_MOST_MASTERS = 4
service: KeyService | None = None


def __getattr__(name):
    """Each process has a function of its own, and so a keyring of its own."""
    if not name.startswith("keys_"):
        raise AttributeError(name)
    return partial(service.masters_for, name)


class RemoteKey:
    def __init__(self, key, check):
        self.id, self._key, self._check = key.id, key, check

    def wrap(self, data_key):
        self._check()
        return self._key.wrap(data_key)

    def unwrap(self, wrapped):
        self._check()
        return self._key.unwrap(wrapped)


class KeyService:
    def __init__(self, world):
        global service
        service, self._world = self, world
        log.shares_messages = False  # readers decrypt them in place
        self._masters = [LocalMasterKey(DataKey().secret)]
        self._functions, self._down_until = {}, {}
        self._opener = RecordOpener(self._data_key)

    def setting(self, name):
        function = self._functions.setdefault(name, f"keys_{self._world.count()}")
        return f"{__name__}:{function}"

    def forget(self, name):
        """A process of this name starts, and knows no key."""
        self._functions.pop(name, None)

    def masters_for(self, function):
        check = partial(self._check, function)
        check()
        return [RemoteKey(each, check) for each in self._masters]

    def _check(self, function):
        if kernel.sim.now < self._down_until.get(function, 0.0):
            raise TimeoutError("the key management service does not answer")

    def withhold(self, name, seconds):
        """Another process rotates, and this one cannot unwrap the new data key."""
        self._down_until[self._functions.get(name)] = kernel.sim.now + seconds
        kernel.sim.process(f"operator-{self._world.count()}", self._rotate)

    def end(self):
        self._down_until.clear()

    def _rotate(self):
        if len(self._masters) < _MOST_MASTERS:
            self._masters.insert(0, LocalMasterKey(DataKey().secret))
        config = self._world.config(kernel.sim.running().proc.name)
        with suppress(RetryableError):
            connect_topics(config)
            rotate_keys(config)

    def _data_key(self, key_id):
        logs = (logs for name, logs in brokers.cluster.topics.items() if name.endswith(".keys"))
        stored = (codec("DataKey").decode(r.value) for (each,) in logs for r in each.records)
        found = next(each for each in stored if each["key_id"] == key_id)
        master = next(each for each in self._masters if each.id == found["master"])
        return DataKey(master.unwrap(found["wrapped"]))

    def decrypt(self, message):
        place = record_place(message.topic().rpartition(".")[2], message.partition(), message.key())
        message.set_value(self._opener.open(message.value(), place)[0])


def decrypted(messages):
    """Messages that a judge has taken from a broker's log."""
    for message in messages:
        if data_key_of(message.value()):
            service.decrypt(message)
    return messages


def check_ciphertext():
    """Brokers hold no plain value in the topics that are encrypted."""
    for name, logs in brokers.cluster.topics.items():
        if name.startswith("headwater.") and not name.endswith((".layout", ".keys")):
            values = (record.value for each in logs for record in each.records)
            if any(value and not data_key_of(value) for value in values):
                raise BrokenPromise(f"{name} has plain text")

"""Fixtures for the tests of sessions."""

import pytest

from tests.support.memory_log import memory_process


@pytest.fixture
def process(monkeypatch):
    with memory_process(monkeypatch) as made:
        yield made

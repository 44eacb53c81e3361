"""The cycle check sees imports by name, and encryption does not depend on the order of imports."""

import subprocess
import sys

import grimp
import pytest

from headwater.encryption import new_key
from tools import import_cycles


@pytest.mark.parametrize(
    ("source", "is_cycle"),
    [
        ("def late(): return import_module('sample.high')", True),
        ("importlib.import_module(name='sample.high')", True),
        ("from importlib import import_module as load; load('sample.high')", True),
        ("import_module('.high', __package__)", True),
        ("import_module('..high', package='sample.other')", True),
        ("import_module('json'); import_module(plugin); print('sample.high')", False),
    ],
)
def test_a_literal_import_closes_a_cycle(tmp_path, monkeypatch, source, is_cycle):
    (tmp_path / "sample").mkdir()
    files = {"__init__": "", "high": "import sample.low", "low": source}
    for name, text in files.items():
        (tmp_path / "sample" / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    graph = grimp.build_graph("sample", cache_dir=None)
    contract = import_cycles.NoCycles("cycles", {}, {})
    assert contract.check(graph, False).kept != is_cycle


CLIENTS = """
import sys
from headwater.config import Config
from headwater.kafka import clients

def create(kind, *_, **__):
    print(kind.__name__)
    return kind({"group.id": "none"})  # without brokers

clients._create = create
for key in (None, sys.argv[1]):
    config = Config(bootstrap_servers="unused:1", encryption_key=key)
    clients.producer(config)
    clients.consumer(config, {}).close()
    assert key or not {"cryptography", "headwater.encryption"} & sys.modules.keys()
"""


def test_a_key_alone_loads_encryption():
    made = subprocess.check_output([sys.executable, "-c", CLIENTS, new_key()], text=True)
    assert made.split() == ["Producer", "Consumer", "EncryptingProducer", "DecryptingConsumer"]

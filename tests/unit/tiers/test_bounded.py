"""Storage that does not answer."""

import socket
import threading

import pytest

from headwater.errors import Unavailable
from headwater.tiers import Tier, bounded, open_tier
from headwater.tiers.memory import MemoryStore
from tests.support.tiers import CALLS


class FrozenStore(MemoryStore):
    def __init__(self):
        super().__init__()
        self.thawed = threading.Event()

    def put(self, *_):
        self.thawed.wait()

    get = remove = put

    def scan(self, prefix):
        self.thawed.wait()
        yield from ()


@pytest.fixture
def frozen(request):
    store = FrozenStore()
    limited = bounded.BoundedStore(request.node.name, 60, lambda: store)
    limited._timeout_s = 0.001
    yield Tier(limited)
    store.thawed.set()
    for thread, (url, _) in bounded._abandoned.copy().items():
        if url == request.node.name:
            thread.join()
    limited._timeout_s = 60
    limited.put("a", b"works again")


@pytest.mark.parametrize("call", CALLS)
def test_every_call_times_out(frozen, call):
    with pytest.raises(Unavailable, match="no answer within"):
        CALLS[call](frozen)


def test_an_abandoned_save_cannot_overwrite_a_later_one(frozen):
    for key, text in (("a", "no answer"), ("a", "still unanswered"), ("b", "no answer")):
        with pytest.raises(Unavailable, match=text):
            frozen.save(key, b"")


def test_blocked_threads_are_limited(frozen):
    for text in ["no answer"] * bounded.MOST_ABANDONED + ["still unanswered"]:
        with pytest.raises(Unavailable, match=text):
            frozen.load("a")


def test_a_database_that_accepts_connections_and_never_answers():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"postgresql://me@127.0.0.1:{silent.getsockname()[1]}/db?call_timeout=200ms"
        with pytest.raises(Unavailable, match=r"no answer within 0\.2 s"):
            open_tier(url)

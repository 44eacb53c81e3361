"""The layout check rejects decisions by messages, and private members of other packages."""

import pytest

from tools.check_layout import MESSAGE_DECODER, problems


@pytest.mark.parametrize(
    "source",
    [
        "route.reason == FAILED",
        "'x' in slot.pause_reason.lower()",
        "pause_reason.partition(':')",
        "(report.last_error or '').startswith('x')",
        "re.match('x', route.reason)",
        "PATTERN.search(report['last_error'])",
        "report.get('last_error') != 'x'",
        "getattr(route, 'reason')[:3] in KNOWN",
        "def f():\n why = route.reason\n return why.endswith('x')",
        "match route.reason:\n case 'x': pass",
    ],
)
def test_only_the_decoder_matches_on_a_message(source):
    (found,) = problems("src/headwater/fleet/x.py", source)
    assert "matches on a message" in found
    assert not list(problems(MESSAGE_DECODER, source))


@pytest.mark.parametrize("folder", ["src/headwater/node", "streams/a", "consumers/a"])
@pytest.mark.parametrize(
    "source",
    [
        "self._client._life",
        "getattr(kind.cls, '_is_shadow', False)",
        "from headwater.producer.sessions.session import _helper",
        "import headwater.ext._unclaimed",
        "from ..other import _helper",
    ],
)
def test_hosts_use_no_private_member(folder, source):
    (found,) = problems(f"{folder}/x.py", source)
    assert "private name" in found


@pytest.mark.parametrize(
    "source",
    [
        "say(f'{route.reason[:9]}' if route.reason else '')",
        "reason is None",
        "self._own, row._replace(), KafkaError._STATE, kind.__name__",
    ],
)
def test_what_is_allowed(source):
    assert not list(problems("consumers/a/x.py", source))


@pytest.mark.parametrize("source", ["slot.paused = True", "slot.held += 1", "a, slot.b = c"])
def test_a_slot_changes_only_through_its_methods(source):
    (found,) = problems("src/headwater/node/x.py", source)
    assert "use a method of AgentSlot" in found


@pytest.mark.parametrize(
    "source", ["told_offsets(admin)", "Writer(producer)", "self._admin = clients.admin(config)"]
)
def test_only_the_kafka_package_owns_these_clients_and_requests(source):
    assert len(list(problems("consumers/a/x.py", source))) == 1
    assert not list(problems("src/headwater/kafka/x.py", source))


@pytest.mark.parametrize(
    "source",
    [
        "lock = threading.RLock()",
        "changed = threading.Condition()",
        "stop = threading.Event()",
        "self.lock = threading.Lock()\nwith self.lock: pass",
        "LOCK = threading.Lock()\nwith LOCK: pass",
        "self.count, self.lock = 0, threading.Lock()\nwith self.lock: pass",
        "lock: Any = field(default_factory=threading.Lock)\nwith self.lock: pass",
    ],
)
def test_the_library_enters_only_safe_locks(source):
    (found,) = problems("src/headwater/producer/x.py", source)
    assert "SafeLock" in found or "locks.py" in found
    assert not list(problems("src/headwater/producer/x.py", "self.woken = threading.Lock()"))

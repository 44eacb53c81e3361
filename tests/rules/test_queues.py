"""A backlog holds up no other work."""

import pytest

from tests.rules import queues
from tests.rules.stages import on_harness
from tests.rules.test_rules import on_nodes

QUICK = ("a_ticket_that", "woken_agents", "a_schedule")


@pytest.mark.parametrize("name", [each for each in queues.CASES if each not in queues.NEED_NODES])
def test_on_a_harness(name):
    on_harness(queues.script(name))


@pytest.mark.parametrize("is_quick", [True, pytest.param(False, marks=pytest.mark.long)])
def test_on_nodes(is_quick):
    names = [name for name in queues.CASES if name.startswith(QUICK) == is_quick]
    assert list(on_nodes("queues", *names)) == names

"""A table keeps few finished agents, and decodes no record that it would drop."""

import pytest
from confluent_kafka import Message

from headwater.fleet.records import Route, RouteStatus
from headwater.fleet.routes.table import LABELS, SET_ASIDE, RouteTable


def route(name, status, epoch=1):
    return Route(agent_id=name, kind="Chat", node_id="n", status=status, epoch=epoch)


def message(record):
    return Message(key=record.agent_id.encode(), value=record.encode())


@pytest.fixture
def table():
    table = RouteTable(finished=2)
    table.take("running", route("running", RouteStatus.RUNNING))
    for name in "abc":
        table.take(name, route(name, RouteStatus.DONE))
    return table


def test_the_oldest_finished_agents_are_dropped(table):
    assert [each.agent_id for each in table.all()] == ["b", "c", "running"]


@pytest.mark.parametrize("status", RouteStatus)
@pytest.mark.parametrize("epoch", [0, 4, 63, 64, 516])
@pytest.mark.parametrize("name", ["new", "x" * 64, "running"])
def test_a_full_table_ignores_only_other_finished_agents(table, status, epoch, name):
    is_ignored = status is RouteStatus.DONE and name == "new" and epoch < 64
    assert table.ignores(message(route(name, status, epoch))) == is_ignored


def test_labels_are_ignored_and_marks_of_messages_are_not(table):
    assert table.ignores(message(route(LABELS + "a", RouteStatus.STOPPED)))
    assert not table.ignores(message(route(SET_ASIDE + "a", RouteStatus.STOPPED)))

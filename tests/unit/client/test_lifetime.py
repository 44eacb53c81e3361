"""The lists of sessions and connections that closing goes through."""

from threading import Event

from headwater.client.lifetime import WeakRegistry


def test_members_may_come_and_go_during_an_iteration():
    registry, members = WeakRegistry(), [Event() for _ in range(3)]
    for number in range(3):
        registry.add(members[number])
    found = iter(registry)
    assert next(found) is members[0]
    registry.add(late := Event())
    members.pop()
    assert list(found) == members[1:]
    assert list(registry) == [*members, late]

"""An index that an isolated broker serves, after retention has deleted its tail."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from headwater import Config, Unavailable, Unprovable
from headwater.recovery.bulk import _read_index_and_tails
from headwater.recovery.log_reader import LogReader


class Log(LogReader):
    """Events begin at 10. The index is at 5, and at ``then`` after a search for leaders."""

    def __init__(self, then, replicated=True):
        super().__init__(Config(bootstrap_servers="127.0.0.1:1"), 1)
        self.position, self.replicated = 5, replicated
        self.scans.doubt_leaders = lambda: setattr(self, "position", then)

    def _paged(self, partition, keys, *, lives):
        return None

    def _read_index(self, partition, key):
        return SimpleNamespace(next_offset=self.position, entry={}.get)

    def _has_replicated_index(self, partition):
        return self.replicated

    def events_range(self, partition):
        return 10, 20

    def tail_end(self, partition, start, end):
        return end

    def read_tail(self, partition, wanted, start, until=None):
        if start < 10:
            raise Unprovable("deleted")
        return [], start, 0


def alone(log):
    return log.from_index("a", lambda _, start: log.read_tail(0, None, start)[1])


def in_bulk(log):
    return _read_index_and_tails(log, 0, None).end


pytestmark = pytest.mark.parametrize("read", [alone, in_bulk])


def test_the_present_leader_is_looked_for(read):
    with closing(Log(12)) as log:
        assert read(log) == 12


@pytest.mark.parametrize(("replicated", "error"), [(True, Unavailable), (False, Unprovable)])
def test_a_tail_counts_as_lost_only_if_no_other_broker_has_the_index(read, replicated, error):
    with closing(Log(5, replicated)) as log, pytest.raises(error, match="deleted"):
        read(log)

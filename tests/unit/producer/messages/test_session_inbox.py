"""A session's inbox while the session ends."""

import itertools
import sys
from unittest.mock import Mock

import pytest

from headwater.producer.messages.session_inbox import SessionInbox


@pytest.mark.parametrize("line", range(5))
def test_a_reader_gets_a_feed_whenever_the_session_ends(line):
    """As a node's check for sleepers does while the lease expires: ``close`` takes no lock."""
    store, lines = Mock(), itertools.count()
    inbox = SessionInbox(store, "a", 0, 3)

    def end_at_the_line(frame, event, _):
        if event == "line" and frame.f_code.co_name == "feed" and next(lines) == line:
            inbox.close()
        return end_at_the_line

    before = sys.gettrace()
    sys.settrace(end_at_the_line)
    try:
        feed = inbox.feed
    finally:
        sys.settrace(before)
    assert feed is store.open.return_value

import pytest

import headwater


def test_a_connection_that_is_used_as_a_client_says_how_to_open_it():
    with pytest.raises(AttributeError, match=r"'agent'.*connect\(\)\.open\(\)"):
        headwater.connect(bootstrap_servers="unused:1").agent("a")


@pytest.mark.parametrize("types", [int, None])
def test_types_that_are_no_list_are_refused_by_name(types):
    with pytest.raises(headwater.ConfigError, match="types must be a list"):
        headwater.connect(bootstrap_servers="unused:1", types=types).open()

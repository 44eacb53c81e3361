"""Which errors end a backup."""

from __future__ import annotations

import pytest

from consumers.backup.job import trying_again
from headwater.errors import ConfigError, CorruptData, HeadwaterError, TopicMismatch, Unavailable


@pytest.mark.parametrize("error", [Unavailable("no answer"), CorruptData("torn", "checksum")])
def test_trouble_with_one_partition_is_logged(
    error: HeadwaterError, caplog: pytest.LogCaptureFixture
) -> None:
    """Brokers that are away, a damaged segment."""
    with trying_again("partition 3", []):
        raise error
    assert "partition 3: not copied" in caplog.text
    assert str(error) in caplog.text


@pytest.mark.parametrize("error", [ConfigError("of other topics"), TopicMismatch("deleted")])
def test_a_wrong_setting_ends_it(error: HeadwaterError) -> None:
    """No further pass can mend that."""
    with pytest.raises(type(error)), trying_again("partition 3", []):
        raise error

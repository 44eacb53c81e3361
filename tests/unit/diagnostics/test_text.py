"""Foreign text that is to be stored."""

from __future__ import annotations

import pytest

from headwater.diagnostics.text import clean_text, error_text


@pytest.mark.parametrize(
    ("text", "clean"),
    [
        ("plain, and über 🎉", "plain, and über 🎉"),
        ("half: \ud83d", r"half: \ud83d"),
        ("x" * 20, "x" * 20),
        ("x" * 21, "x" * 19 + "…"),
        ("\ud83d" * 20, r"\ud83d\ud83d\ud83d\…"),
    ],
)
def test_text_can_be_encoded_and_is_bounded(text: str, clean: str) -> None:
    """What cannot be encoded is written out; what is too long ends with an ellipsis."""
    assert clean_text(text, 20) == clean
    assert clean.encode().decode() == clean


def test_any_exception_has_a_text() -> None:
    """Also one without a message, and one whose message raises."""

    class Mute(Exception):
        def __str__(self) -> str:
            raise KeyboardInterrupt

    assert error_text(ValueError("no")) == "ValueError: no"
    assert error_text(TimeoutError()) == "TimeoutError"
    assert error_text(Mute()) == "an exception that cannot be shown"

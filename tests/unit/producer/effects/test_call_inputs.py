"""Which of its inputs a call has changed."""

from functools import partial

from headwater.producer.effects import call_inputs
from headwater.producer.effects.call_inputs import CallInputs


def test_immutable_arguments_are_encoded_once(monkeypatch):
    inputs = CallInputs(partial(print, "prompt", 1, end=None), None, True)
    monkeypatch.delattr(call_inputs, "_digest")
    assert inputs.changed() == ()


def test_a_captured_variable_that_gets_another_value_has_changed():
    count = 1

    def call():
        nonlocal count
        count = True

    inputs = CallInputs(partial(call), None, True)
    call()
    assert inputs.changed() == ("captured count",)

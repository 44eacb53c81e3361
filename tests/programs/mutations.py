"""Defects that the generated programs must find, within `seeds` of them."""

from tests.simulation.mutation import Mutation

OF_PROGRAMS = (
    Mutation(
        name="refusal-forgotten",
        # Nothing relies on a failure, so a step that fails twice asks for the refused call again.
        module="headwater.agent.failed_calls",
        replace={"return not failure.reliance and (is_stuck": "return (is_stuck"},
        seeds=1000,
        found_by=1,
    ),
    Mutation(
        name="deposit-expires",
        module="headwater.agent.ledger_writer",
        replace={"is_reused or (entries.is_kept(effect, step) and self._is_in_step(state))": "0"},
        seeds=1000,
        found_by=23,
    ),
    Mutation(
        name="open-call-loses-key",
        module="headwater.state.calls",
        replace={"(*recent, *runtime.get(DEFERRED, ()))": "recent"},
        seeds=1000,
        found_by=36,
    ),
    Mutation(
        name="fork-reuses-ids",
        # A copy's messages get the ids that its state has kept from the original.
        module="headwater.state.calls",
        replace={"if highest := other.last + other.shift:": "if highest := 0:"},
        seeds=1000,
        found_by=71,
    ),
    Mutation(
        name="idempotent-refund-unnoted",
        # A refusal is recorded only when an idempotent refund has returned.
        module="headwater.agent.failed_calls",
        replace={
            "            for each in (earlier := self._before(count)):\n"
            "                if not (is_idempotent and": (
                "            for each in (earlier := self._before(count * (not is_idempotent))):\n"
                "                if not (is_idempotent and"
            )
        },
        seeds=1000,
        found_by=30,
    ),
    Mutation(
        name="clean-up-ignored",
        # An agent that runs again after its clean-up gets the results of its refunded bookings.
        module="headwater.agent.effect_blocks",
        replace={"entries.note_clean_up(effect)": "pass"},
        seeds=1000,
        found_by=1,
    ),
    Mutation(
        name="restore-hides-clean-up",
        module="headwater.state.ledger",
        replace={'entries._rewind_clean_up(own, document["step"])': "pass"},
        seeds=1000,
        found_by=151,
    ),
)

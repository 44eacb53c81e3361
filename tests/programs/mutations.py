"""Defects that the generated programs must find, within `seeds` of them."""

from tests.simulation.mutation import Mutation

OF_CLASSES = (
    Mutation(
        name="refusal-forgotten",
        # Nothing relies on a failure, so a step that fails twice asks for the refused call again.
        module="headwater.producer.effects.failed_calls",
        replace={"NONE:\n                return False": "NONE:\n                pass"},
        seeds=1000,
        found_by=1,
    ),
    Mutation(
        name="deposit-expires",
        module="headwater.producer.effects.ledger_writer",
        replace={"is_reused or (entries.is_kept(effect, step) and self._is_in_step(state))": "0"},
        seeds=1000,
        found_by=23,
    ),
    Mutation(
        name="open-call-loses-key",
        module="headwater.state.runtime.kept_calls",
        replace={"(*recent, *runtime.get(DEFERRED, ()))": "recent"},
        seeds=1000,
        found_by=36,
    ),
    Mutation(
        name="fork-reuses-ids",
        # A copy's messages get the ids that its state has kept from the original.
        module="headwater.state.runtime.kept_calls",
        replace={"if highest := other.last + other.shift:": "if highest := 0:"},
        seeds=1000,
        found_by=71,
    ),
    Mutation(
        name="idempotent-refund-unnoted",
        # A refusal is recorded only when an idempotent refund has returned.
        module="headwater.producer.effects.failed_calls",
        replace={
            "            for failure in earlier:\n                if not (is_idempotent and": (
                "            for failure in (earlier := [] if is_idempotent else earlier):\n"
                "                if not (is_idempotent and"
            )
        },
        seeds=1000,
        found_by=30,
    ),
    Mutation(
        name="clean-up-ignored",
        # An agent that runs again after its clean-up gets the results of its refunded bookings.
        module="headwater.producer.effects.blocks",
        replace={"entries.note_clean_up(effect)": "pass"},
        seeds=1000,
        found_by=1,
    ),
    Mutation(
        name="restore-hides-clean-up",
        module="headwater.state.runtime.ledger",
        replace={'entries._rewind_clean_up(past, document["step"])': "pass"},
        seeds=1000,
        found_by=151,
    ),
)

OF_FUNCTIONS = (
    Mutation(
        name="undos-in-order",
        module="headwater.functions.sagas.undo_calls",
        replace={"in sorted(undos, reverse=True)": "in sorted(undos)"},
        seeds=1000,
        found_by=800_004,
    ),
    Mutation(
        name="inner-saga-commits",
        module="headwater.functions.sagas.undo_calls",
        replace={"if (outer := undecided(scope.outer)) is not None:": "if False:"},
        seeds=1000,
        found_by=800_021,
    ),
    Mutation(
        name="check-ignored",
        module="headwater.functions.calls.maker",
        replace={"if result is not None:": "if False:"},
        seeds=1000,
        found_by=800_015,
    ),
    Mutation(
        name="idempotent-booking-unnoted",
        module="headwater.functions.calls.loop",
        replace={"journal.put(ATTEMPTS.of(name), 1)": "pass"},
        seeds=1000,
        found_by=800_015,
    ),
    Mutation(
        name="uuid-unrecorded",
        module="headwater.functions.values",
        replace={"journal.edit(replay.recording(name, value := draw()))": "value = draw()"},
        seeds=1000,
        found_by=800_000,
    ),
    Mutation(
        name="diverged-call-made",
        module="headwater.functions.calls.loop",
        replace={"            if is_behind:": "            if False:"},
        seeds=1000,
        found_by=800_060,
    ),
    Mutation(
        name="since-always-true",
        module="headwater.functions.context",
        replace={"not self._turn.replay.unused.is_behind": "True"},
        seeds=1000,
        found_by=800_085,
    ),
    Mutation(
        name="late-children-continue",
        module="headwater.functions.children",
        replace={"if late and cancel_rest:": "if False:"},
        seeds=1000,
        found_by=800_025,
    ),
)

OF_PROGRAMS = OF_CLASSES + OF_FUNCTIONS

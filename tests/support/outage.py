"""A dependency that fails at each of its calls in turn."""

from contextlib import contextmanager, suppress

import pytest

from headwater.errors import Unavailable


@contextmanager
def failing_call(number, methods, *, lasting=False):
    """Call ``number`` of these methods, which are names by class, raises `Unavailable`; with
    ``lasting``, all later ones, too. Yields the names of the calls that failed.
    """
    calls, failed = [], []

    def guarded(name, method):
        def call(*args, **kwargs):
            calls.append(name)
            if len(calls) == number + 1 or (lasting and failed):
                failed.append(name)
                raise Unavailable(f"{name} is down")
            return method(*args, **kwargs)

        return call

    with pytest.MonkeyPatch.context() as patch, suppress(Unavailable):
        for owner, names in methods.items():
            for name in names.split():
                patch.setattr(owner, name, guarded(name, getattr(owner, name)))
        yield failed

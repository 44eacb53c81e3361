"""Runs first in each Python process that a test starts; `stalls.py` puts it on the path."""

import os

if "TEST_STACKS" in os.environ:  # see tests/support/progress.py
    import faulthandler
    import signal

    try:
        _stacks = os.open(os.environ["TEST_STACKS"], os.O_WRONLY | os.O_APPEND)
    except OSError:  # another user's process, or one that has outlived the run
        pass
    else:
        faulthandler.register(signal.SIGURG, _stacks)

if "HEADWATER_TEST_CLOCK" in os.environ:
    import tests.support.clockjump  # noqa: F401

if "TEST_MUTATION" in os.environ:
    from tests.support.mutated import install

    install(os.environ["TEST_MUTATION"])

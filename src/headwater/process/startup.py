"""The process-wide settings of Headwater's own programs. The library never applies them."""

from __future__ import annotations

import faulthandler
import os
import resource
import signal
import sys
from contextlib import suppress
from typing import NoReturn

from headwater.concurrency.locks import SafeEvent

OPEN_FILES = 10_240
"""The most that every version of macOS grants; its terminals start with 256."""

is_own_program = SafeEvent()
"""Set by :func:`prepare_process`."""

_PR_SET_PDEATHSIG, _PR_GET_CHILD_SUBREAPER = 1, 37
_SI_KERNEL = 0x80
_M_ARENA_MAX = -8


def prepare_process() -> None:
    """Call this first in each program, before it has threads or children. A process that inherits
    orphans forks, and the call returns in the child.

    Notes:
    - Commands and services raise their soft limit of open files to 10,240, or to the hard limit if
      that is lower. The library changes no limit.
    - They also enable ``faulthandler``, so after a crash in native code their log ends with the
      stacks of all threads. For your own program, set ``PYTHONFAULTHANDLER=1``.
    - With glibc, their threads share one heap, unless you set ``MALLOC_ARENA_MAX``. Raise it for a
      node whose steps run native code on many cores. In your own program, 1 saves memory.
    """
    is_own_program.set()
    if not faulthandler.is_enabled():
        with suppress(AttributeError, OSError, RuntimeError, ValueError):  # stderr is no file
            faulthandler.enable()
    _raise_open_files()
    _share_one_heap()
    if _inherits_orphans():
        _fork_from_reaper()


def _raise_open_files() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES)
    while soft != resource.RLIM_INFINITY and wanted > soft:
        with suppress(OSError, ValueError):  # macOS refuses more than kern.maxfilesperproc
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
            return
        wanted //= 2


def _share_one_heap() -> None:
    """Kafka's clients have hundreds of threads. glibc would spread them over eight heaps for each
    core, each of which grows to its own peak.
    """
    if "MALLOC_ARENA_MAX" in os.environ or "arena_max" in os.environ.get("GLIBC_TUNABLES", ""):
        return
    with suppress(AttributeError, ImportError, OSError):  # another C library
        import ctypes

        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def _inherits_orphans() -> bool:
    if sys.platform != "linux":
        return False
    is_subreaper = bytearray(4)
    _prctl(_PR_GET_CHILD_SUBREAPER, is_subreaper)
    return os.getpid() == 1 or any(is_subreaper)


def _prctl(option: int, argument: int | bytearray) -> None:
    """Call prctl(2), if this Python can. A bytearray is passed by its address."""
    with suppress(AttributeError, ImportError, OSError):
        import ctypes

        if isinstance(argument, bytearray):
            argument = ctypes.addressof(ctypes.c_char.from_buffer(argument))
        ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (argument, 0, 0, 0)))


def _fork_from_reaper() -> None:
    """Continue in a child. A process that waits for any child takes the exit statuses that
    ``subprocess`` waits for, so the reaper must have no other work (docs/decisions/nodes.md).
    """
    from headwater.config.settings import started_as

    reaper = os.getpid()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, exit statuses are discarded
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    if child := os.fork():
        _reap_until_end(child)
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != reaper:
        os._exit(1)
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY))
    except OSError:  # no terminal needs it in the group, where it would get group signals twice
        os.setpgid(0, 0)
    started_as[os.getpid()] = reaper
    signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _reap_until_end(child: int) -> NoReturn:
    """Pass signals on to ``child``, reap all processes, and exit as a shell reports its end."""
    of_terminal = (signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGWINCH)
    while True:
        received = signal.sigwaitinfo(signal.valid_signals())
        # A terminal signals the whole group, and a second Ctrl-C would cut a drain short.
        is_shared = received.si_signo in of_terminal and received.si_code == _SI_KERNEL
        if received.si_signo != signal.SIGCHLD and not is_shared:
            os.kill(child, received.si_signo)
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            if ended[0] == child:
                code = os.waitstatus_to_exitcode(ended[1])
                os._exit(code if code >= 0 else 128 - code)

"""Runs a program that dies with its parent: `python tether.py PID PROGRAM [ARG ...]`.

A killed parent cannot clean up, so on Linux the kernel does it. Elsewhere the program runs
normally. The program keeps this process's id, so signals reach it directly.
"""

import ctypes
import os
import signal
import sys
from typing import Final

PR_SET_PDEATHSIG: Final = 1  # <linux/prctl.h>: a signal for this process when its parent dies


def main(argv: list[str]) -> None:
    """Set the parent-death signal and execute the program."""
    starter = int(argv[1])
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != starter:  # the parent died before the signal was set
            sys.exit(1)
    os.execv(argv[2], argv[2:])  # noqa: S606 - no shell is wanted


if __name__ == "__main__":
    main(sys.argv)

"""Asks a command's processes to stop, parents first.

A parent such as a Celery worker lets its children finish their work, and loses that work if the
children get the signal too. Other parents wait for children that they never signal.
"""

import contextlib
import math
import os
import signal
from collections.abc import Iterable

from shard_coordinator.command import kernel

# A shell runs its trap only when its foreground child has ended. But its children cannot be
# signalled at once: a trap may pass the signal on, and a second one cuts a clean-up.
_SHELL_CHILDREN_RATIO = 0.3  # of the time until SIGKILL
# All others are signalled this long before SIGKILL, which lets the executor postpone that.
_LAST_SIGNAL_RATIO = 0.2
_LAST_SIGNAL_MAX_S = 1.0
_SHELLS = frozenset({"sh", "ash", "bash", "busybox", "dash", "ksh", "ksh93", "mksh", "zsh"})


class StopOrder:
    """The signals of one stop. No process gets the same signal twice."""

    def __init__(self, first: int, signum: int, now: float) -> None:
        """`first` is the ID of the command's first process, and so of its group."""
        self.signalled_at = now  # of the latest signal
        self._first = first
        self._signum = signum
        self._began_at = now
        self._original = set(kernel.descendants())  # later ones are part of a clean-up
        self._sent: set[tuple[int, int]] = set()  # process and signal

    def advance(self, now: float, kill_at: float, *, has_first_exited: bool) -> float:
        """Send the signals that are due, and return when the next ones are."""
        sent_before = len(self._sent)
        time_s = kill_at - self._began_at
        shell_children_at = self._began_at + _SHELL_CHILDREN_RATIO * time_s
        all_at = kill_at - min(_LAST_SIGNAL_RATIO * time_s, _LAST_SIGNAL_MAX_S)
        if has_first_exited:
            self._send(kernel.children(os.getpid()), self._signum)  # their parents have ended
        else:
            self._send([self._first], self._signum)
        if now >= shell_children_at:
            self._signal_children_of_shells()
        if now >= all_at:
            # SIGTERM, because a shell's background jobs ignore SIGINT and SIGQUIT.
            others = self._original.intersection(kernel.descendants()) - {self._first}
            self._send(others, signal.SIGTERM)
        if not self._original and (has_first_exited or now >= all_at):
            self._send([-self._first], signal.SIGTERM)  # outside Linux, only the group is known
        if len(self._sent) > sent_before:
            self.signalled_at = now
        return min(at for at in (shell_children_at, all_at, math.inf) if at > now)

    def _signal_children_of_shells(self) -> None:
        for pid in kernel.descendants():
            if (pid, self._signum) in self._sent and kernel.program_name(pid) in _SHELLS:
                self._send(self._original.intersection(kernel.children(pid)), self._signum)

    def _send(self, pids: Iterable[int], signum: int) -> None:
        for pid in pids:
            if (pid, signum) not in self._sent:
                self._sent.add((pid, signum))
                with contextlib.suppress(OSError):
                    os.kill(pid, signum)

"""The process between an executor and one command. It kills the command at a deadline.

One runs per shard, so it imports as little as it can.
"""

import contextlib
import errno
import os
import selectors
import signal
import socket
import subprocess
import time

from shard_coordinator._support.clock import system_now_s
from shard_coordinator.command import kernel, messages
from shard_coordinator.command.messages import Channel
from shard_coordinator.command.stop_order import StopOrder

# The longest wait. Waits pause while the machine sleeps, but the lease keeps running out.
_CHECK_INTERVAL_S = 0.5
_CPU_INTERVAL_S = 0.4  # a little shorter, so that each idle check measures
_KILL_INTERVAL_S = 0.02
# Meant for the executor or the command, as when systemd signals a whole control group.
_IGNORED = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGUSR1,
    signal.SIGUSR2,
)


def main(arguments: list[str]) -> None:
    """Supervise a command. The arguments are a socket, both ends of a pipe, and the command."""
    connection, reader, writer = map(int, arguments[:3])
    channel = Channel(socket.socket(fileno=connection))
    Supervisor(channel).run(arguments[3:], (reader, writer))


class Supervisor:
    """Starts one command, and runs until all of its processes have ended."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._timer = kernel.KillTimer()
        self._kill_at = self._timer_at = 0.0
        self._stop_signal = 0  # set once the executor asks for a stop
        self._stop: StopOrder | None = None
        self._group = 0  # also the ID of the command's first process
        self._has_exited = False  # that process
        self._signals, self._signal_writer = socket.socketpair()
        self._selector = selectors.PollSelector()

    def run(self, command: list[str], pipe: tuple[int, int]) -> None:
        """Run the command, and report its end to the executor."""
        self._handle_signals()
        kernel.adopt_orphans()
        self._receive()  # the executor sent the first deadline before it started this process
        if self._stop_signal or self._time_left_s() <= 0.0:
            self._channel.send(messages.NOT_STARTED, errno.ECANCELED)
            return
        try:
            process = subprocess.Popen(  # noqa: S603 - the user's own command
                command,
                process_group=0,
                preexec_fn=lambda: kernel.kill_group_on_close(pipe),  # noqa: PLW1509 - no threads
            )
        except OSError as error:
            self._channel.send(messages.NOT_STARTED, error.errno or errno.EINVAL)
            return
        self._group = process.pid
        os.close(pipe[1])  # the executor now has the only copy
        self._channel.send(messages.STARTED, self._group)
        try:
            self._watch()
        finally:
            self._kill()
        self._channel.send(messages.CPU, kernel.descendants_cpu_s())
        self._channel.send(messages.ENDED)

    def _handle_signals(self) -> None:
        self._signal_writer.setblocking(False)
        signal.set_wakeup_fd(self._signal_writer.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        for signum in _IGNORED:
            signal.signal(signum, lambda *_: None)  # the command would inherit SIG_IGN
        signal.pthread_sigmask(signal.SIG_SETMASK, ())
        self._selector.register(self._signals, selectors.EVENT_READ)
        self._selector.register(self._channel.socket, selectors.EVENT_READ)

    def _watch(self) -> None:
        """Return when no process is left, the deadline has come, or the executor has died."""
        measure_at = 0.0
        while self._reap():
            if (left_s := self._time_left_s()) <= 0.0:
                if not self._has_exited:
                    self._channel.send(messages.KILLED)
                return
            if self._has_exited:
                self._channel.send(messages.OUTLIVED)
            if self._stop_signal:
                left_s = min(left_s, self._advance_stop())
            if system_now_s() >= measure_at:
                measure_at = system_now_s() + _CPU_INTERVAL_S
                self._channel.send(messages.CPU, kernel.descendants_cpu_s())
            for ready, _ in self._selector.select(min(left_s, _CHECK_INTERVAL_S)):
                if ready.fileobj is self._signals:
                    self._signals.recv(4096)
            self._receive()

    def _advance_stop(self) -> float:
        """Send the stop's signals that are due, and return the time until the next ones."""
        now = system_now_s()
        if self._stop is None:
            self._stop = StopOrder(self._group, self._stop_signal, now)
            self._signal_all(signal.SIGCONT)  # a stopped process could not handle a signal
        next_at = self._stop.advance(now, self._kill_at, has_first_exited=self._has_exited)
        if self._stop.signalled_at == now:
            self._channel.send(messages.SIGNALLED, now)
        return next_at - now

    def _receive(self) -> None:
        received = self._channel.receive()
        self._kill_at = received.get(messages.KILL_AT, self._kill_at)
        self._stop_signal = int(received.get(messages.TERMINATE, self._stop_signal))
        self._timer_at = received.get(messages.TIMER_AT, self._timer_at)
        if (delay_s := self._timer_at - system_now_s()) > 0.0:
            self._timer.set(delay_s)

    def _time_left_s(self) -> float:
        # A dead executor's shards can be granted at once, for example with `lock_dir`.
        return 0.0 if self._channel.is_closed else self._kill_at - system_now_s()

    def _kill(self) -> None:
        while self._reap():
            self._signal_all(signal.SIGKILL)
            self._timer.set(0.0)
            time.sleep(_KILL_INTERVAL_S)
        self._timer.set(0.0)

    def _signal_all(self, signum: int) -> None:
        """Signal the group, and each descendant that has left it."""
        with contextlib.suppress(OSError):
            os.killpg(self._group, signum)
        for pid in kernel.descendants():
            with contextlib.suppress(OSError):
                if os.getpgid(pid) != self._group:
                    os.kill(pid, signum)

    def _reap(self) -> bool:
        """Collect the children that have ended, and return whether any process is left."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return self._has_group()  # outside Linux, orphans are not our children
            if pid == 0:
                return True
            if pid == self._group:
                self._has_exited = True
                self._channel.send(messages.EXITED, os.waitstatus_to_exitcode(status))

    def _has_group(self) -> bool:
        try:
            os.killpg(self._group, 0)
        except OSError:
            return False
        return True

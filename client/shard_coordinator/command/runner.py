"""`run_command`: the executor's side of a supervised command."""

import asyncio
import contextlib
import logging
import math
import os
import signal
import socket
import subprocess
import sys
import weakref
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any, Final, NamedTuple, TypedDict, Unpack

from shard_coordinator._support.clock import system_now_s
from shard_coordinator._support.forks import close_in_children
from shard_coordinator._support.secret_values import HiddenFrames, hidden_environment
from shard_coordinator._support.user_code.child_processes import kits_own_child, proof_descriptors
from shard_coordinator.command import exits, messages
from shard_coordinator.command.ending import MOVE_WAIT_S, CommandEnding
from shard_coordinator.command.messages import Channel
from shard_coordinator.errors import LeaseLost
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.command")

# Default time between SIGTERM and SIGKILL in a required stop. It fits within an exit's time.
STOP_TIMEOUT_S: Final = 10.0
_LAUNCHER: Final = Path(__file__).with_name("launch.py")
# Commands are killed this fraction of the lease before it ends. Stops begin at 10 %.
_KILL_MARGIN_RATIO: Final = 0.04
_KILL_MARGIN_MAX_S: Final = 0.4
# The deadline is sent more often as it nears, so that a late renewal still reaches the supervisor.
_CHECK_INTERVAL_MIN_S: Final = 0.01
_CHECK_INTERVAL_MAX_S: Final = 0.25
_DEADLINE_PRECISION_S: Final = 0.005
_MOVE_CHECK_S: Final = 0.05
# A supervisor that has not ended this long after its deadline is killed.
_SUPERVISOR_PATIENCE_S: Final = 1.0

_spawn_locks: Final = weakref.WeakValueDictionary[asyncio.AbstractEventLoop, asyncio.Lock]()

Command = Sequence[str | os.PathLike[str]]


class ProcessOptions(TypedDict, total=False):
    """Options with the same meaning as in `subprocess.Popen`. Output needs a file, not a pipe."""

    env: Mapping[str, str] | None
    cwd: str | os.PathLike[str] | None
    stdout: int | IO[Any] | None
    stderr: int | IO[Any] | None


class StopOptions(NamedTuple):
    """The signal that asks a command to stop, and the user's time from then until SIGKILL."""

    signum: signal.Signals
    own_timeout_s: float | None
    ends_when_wanted: bool = False

    @property
    def timeout_s(self) -> float:
        """The time until SIGKILL. Unless it is the user's own, balancing adds `MOVE_WAIT_S`."""
        return STOP_TIMEOUT_S if self.own_timeout_s is None else self.own_timeout_s


async def run_command(
    shard: Shard,
    command: Command,
    *,
    stop_timeout_s: float | None = None,
    ends_when_wanted: bool = False,
    **options: Unpack[ProcessOptions],
) -> None:
    """Run a program, and return if it exits with status 0. A stop or a cancellation ends it.

        @executor.task
        async def transcode(shard):
            await run_command(shard, ["ffmpeg", "-i", source_of(shard.key), ...])

    All processes of the command end before the lease does, even if this process is killed or
    frozen. They have also ended when this call does. The environment has `SHARD_NAMESPACE`,
    `SHARD_KEY` and `SHARD_EPOCH`, and the command is restarted if the epoch rises. On Linux, its
    CPU use in cores is added to the shard's load.

    Args:
        shard: The shard that the command works on.
        command: The program and its arguments. No shell is used.
        stop_timeout_s: The time between SIGTERM and SIGKILL, unless the lease ends earlier.
            Children are signalled after their parents, so a stop can take twice as long. By
            default it is 10 s, but a balancing move first waits for a minute.
        ends_when_wanted: End the command as soon as `shard.is_wanted_elsewhere` is true. A task
            with `stops_itself=True` otherwise lets it finish.
        **options: `env`, `cwd`, `stdout` and `stderr`, as for `subprocess.Popen`.

    Raises:
        subprocess.CalledProcessError: The command failed without being asked to stop.
        subprocess.TimeoutExpired: It was asked to stop, and had to be killed.
        LeaseLost: The shard is stopping or lost its lease, and this call was not cancelled.
        OSError: The program could not be started.

    """
    if isinstance(command, str | bytes) or not command:
        raise ValueError(f"command must be a list such as ['celery', 'beat'], got {command!r}")
    if stop_timeout_s is not None and not stop_timeout_s > 0.0:
        raise ValueError(f"stop_timeout_s must be more than 0 seconds, got {stop_timeout_s!r}")
    if subprocess.PIPE in (options.get("stdout"), options.get("stderr")):
        raise ValueError("nothing would read subprocess.PIPE: pass an open file instead")
    arguments = [os.fspath(argument) for argument in command]
    stop = StopOptions(signal.SIGTERM, stop_timeout_s, ends_when_wanted)
    await run_supervised(shard, arguments, stop, options)


async def run_supervised(
    shard: Shard, command: list[str], stop: StopOptions, options: ProcessOptions
) -> bool:
    """Like `run_command`. Return whether other processes outlived the first, and were ended."""
    was_asked = False
    while True:
        # One per turn of the event loop, or hundreds of starts would delay the heartbeats.
        async with _spawn_locks.setdefault(asyncio.get_running_loop(), asyncio.Lock()):
            await asyncio.sleep(0)
            if not _is_owned(shard):
                raise LeaseLost(f"{shard!r} is not owned: its lease expired or it was released")
            if was_asked or (stop.ends_when_wanted and shard.is_wanted_elsewhere):
                raise LeaseLost(f"{shard!r} is stopping: its task was asked to return")
            run = _Run(shard, command, stop, options)
        await run.wait()
        if not run.was_stopped:
            return run.was_outlived
        was_asked = run.was_asked
        # Either the move's stop follows, or its withdrawal raises the epoch.
        while run.was_ended_for_move and shard.epoch == run.epoch and _is_owned(shard):  # noqa: ASYNC110
            await asyncio.sleep(_MOVE_CHECK_S)


def _is_owned(shard: Shard) -> bool:
    # A task that has seen a false `may_act` would get its cancellation late.
    return shard._is_owned()  # noqa: SLF001 - part of the kit


def _lease_left_and_margin_s(shard: Shard) -> tuple[float, float]:
    """Return how long the shard is safe without a renewal, and how much earlier to kill."""
    state, now = shard._state, shard._clock()  # noqa: SLF001 - part of the kit
    lease = state.lease
    ends_at = lease.act_until
    if lease.state(now) is LeaseState.CONTINUED:
        ends_at = now + lease.ttl_s  # a frozen executor would not notice that the nodes are back
    margin_s = min(lease.ttl_s * _KILL_MARGIN_RATIO, _KILL_MARGIN_MAX_S)
    return min(ends_at, state.ends_at) - now, margin_s


class _Run:
    """One run of a command, under one epoch."""

    def __init__(
        self, shard: Shard, command: list[str], stop: StopOptions, options: ProcessOptions
    ) -> None:
        self._shard: Final = shard
        self.epoch: Final = shard.epoch
        self._command: Final = command
        self._stop_options: Final = stop
        self._reported: dict[str, float] = {}  # the supervisor's latest messages
        self._cpu_s = 0.0
        self._kill_at = self._timer_at = -math.inf
        self._terminated_at = math.inf  # when the stop began
        self._limited_at = math.inf  # when its timeout did
        self._has_warned = False
        self.was_stopped = False  # asked to stop before it exited by itself
        self.was_asked = False  # by the request to its task, so it must not start again
        self.was_ended_for_move = False  # by a balancing move, whose stop has yet to begin
        self._is_abandoned = False  # cancelled twice, so the command gets no more time
        self._readable: Final = asyncio.Event()
        wake = partial(asyncio.get_running_loop().call_soon_threadsafe, self._readable.set)
        self._ending: Final = CommandEnding(shard.activity, wake)
        with contextlib.ExitStack() as own_ends, contextlib.ExitStack() as other_ends:
            connection, other = socket.socketpair()
            own_ends.enter_context(connection)
            other_ends.enter_context(other)
            reader, writer = os.pipe()
            own_ends.callback(os.close, writer)
            other_ends.callback(os.close, reader)
            close_in_children(self, (connection.fileno(), other.fileno(), reader, writer))
            self._channel: Final = Channel(connection)
            self._send_deadlines()
            self._supervisor: Final = self._spawn((other.fileno(), reader, writer), options)
            self._own_ends: Final = own_ends.pop_all()

    @property
    def was_outlived(self) -> bool:
        """Whether other processes were left when the first had exited."""
        return messages.OUTLIVED in self._reported

    @kits_own_child()
    def _spawn(self, files: tuple[int, ...], options: ProcessOptions) -> subprocess.Popen[bytes]:
        variables = {
            "SHARD_NAMESPACE": self._shard.namespace,
            "SHARD_KEY": self._shard.key,
            "SHARD_EPOCH": str(self.epoch),
        }
        with HiddenFrames():
            return subprocess.Popen(  # noqa: S603 - the user's own command
                [sys.executable, "-I", "-S", _LAUNCHER, *map(str, files), *self._command],
                env=hidden_environment(options.get("env")) | variables,
                cwd=options.get("cwd"),
                stdin=subprocess.DEVNULL,
                stdout=options.get("stdout"),
                stderr=options.get("stderr"),
                pass_fds=[*files, *proof_descriptors()],
                start_new_session=True,  # Ctrl-C and Ctrl-Z then reach only the executor
            )

    async def wait(self) -> None:
        """Wait until all processes have ended, even if cancelled. Raises as `run_command` does."""
        loop, descriptor = asyncio.get_running_loop(), self._channel.socket.fileno()
        cancellation: asyncio.CancelledError | None = None
        has_own_timeout = self._stop_options.own_timeout_s is not None
        ending = contextlib.nullcontext() if has_own_timeout else self._ending
        with ending, self._own_ends:  # closing them kills whatever is left
            loop.add_reader(descriptor, self._readable.set)
            try:
                while not self._has_ended():
                    if self._channel.is_closed:  # it stays readable, so the loop would spin
                        loop.remove_reader(descriptor)
                    try:
                        await self._pause()
                    except asyncio.CancelledError as error:
                        self._is_abandoned = cancellation is not None
                        cancellation = error
                        self._stop()
            finally:
                loop.remove_reader(descriptor)
        waited_s = round(self._kill_at - self._terminated_at, 1)
        if self._was_killed() and waited_s > 0.0 and not self._is_abandoned:
            raise exits.TimeoutExpired(self._command, min(waited_s, self._stop_options.timeout_s))
        if cancellation is not None:
            raise cancellation
        if self._was_killed() or not self.was_stopped:
            self._raise_failure()

    async def _pause(self) -> None:
        if self._channel.is_closed:  # the supervisor is exiting
            await asyncio.sleep(_CHECK_INTERVAL_MIN_S)
            return
        delay_s = max((self._kill_at - system_now_s()) / 20, _CHECK_INTERVAL_MIN_S)
        self._readable.clear()
        timer = asyncio.get_running_loop().call_later(
            min(delay_s, _CHECK_INTERVAL_MAX_S), self._readable.set
        )
        try:
            await self._readable.wait()
        finally:
            timer.cancel()

    def _has_ended(self) -> bool:
        """Exchange messages with the supervisor, and return whether no process is left."""
        has_exited = self._supervisor.poll() is not None  # first, so that no message is missed
        self._reported |= self._channel.receive()
        self._add_load()
        if has_exited:
            return messages.ENDED in self._reported or self._kill_group()
        self._stop_if_due()
        self._warn_if_slow()
        self._send_deadlines()
        if system_now_s() > self._kill_at + _SUPERVISOR_PATIENCE_S:
            self._supervisor.kill()
        return False

    def _stop_if_due(self) -> None:
        shard, is_wanted = self._shard, self._shard.activity.is_wanted
        has_exited_by_itself = messages.EXITED in self._reported and not self.was_stopped
        if has_exited_by_itself or not _is_owned(shard):
            self._stop()
        elif self._stop_options.ends_when_wanted and shard.is_wanted_elsewhere:
            self.was_asked = True
            self._stop(grace_s=0.0 if is_wanted else MOVE_WAIT_S)
        elif self.was_stopped:
            return
        elif self._ending.has_begun:
            self.was_ended_for_move = True
            self._stop(grace_s=MOVE_WAIT_S)
        elif shard.epoch != self.epoch and not is_wanted:
            _log.info("command_restarts shard=%r epoch=%d", shard.key, shard.epoch)
            self._stop(grace_s=math.inf)  # no other executor waits for the shard

    def _warn_if_slow(self) -> None:
        is_slow = system_now_s() >= self._terminated_at + MOVE_WAIT_S
        if is_slow and self._limited_at == math.inf and not self._has_warned:
            self._has_warned = True
            hint = "it starts again once it has ended; if it never does, set a stop timeout"
            _log.warning("command_still_stopping shard=%r hint=%s", self._shard.key, hint)

    def _add_load(self) -> None:
        # A measurement is too low if a process ends during it, and the next one makes up for that.
        if (cpu_s := self._reported.get(messages.CPU, -1.0)) >= self._cpu_s:
            self._shard.add_load(cpu_s - self._cpu_s)
            self._cpu_s = cpu_s

    def _stop(self, *, grace_s: float = 0.0) -> None:
        """Send the stop signal once. The default timeout begins only after `grace_s`."""
        if self._stop_options.own_timeout_s is not None:
            grace_s = 0.0
        self._limited_at = min(self._limited_at, system_now_s() + grace_s)
        if grace_s:
            self._ending.begin()
        if self._terminated_at == math.inf:
            self._terminated_at = system_now_s()
            self.was_stopped = messages.EXITED not in self._reported
            self._channel.send(messages.TERMINATE, int(self._stop_options.signum))

    def _stop_ends_at(self) -> float:
        """Count the timeout from the latest signal, but allow at most two timeouts in all."""
        timeout_s = self._stop_options.timeout_s
        signalled_at = max(self._reported.get(messages.SIGNALLED, 0.0), self._limited_at)
        return min(signalled_at, self._limited_at + timeout_s) + timeout_s

    def _send_deadlines(self) -> None:
        now = system_now_s()  # first, so that a pause here cannot make a deadline later
        left_s, margin_s = _lease_left_and_margin_s(self._shard)
        lease_kill_at = now + max(0.0, left_s - margin_s)
        kill_at = min(lease_kill_at, self._stop_ends_at())
        if self._is_abandoned:
            kill_at = now
        if max(kill_at, self._kill_at) <= now and self._kill_at > -math.inf:
            return  # the supervisor's patience counts from the first deadline that has passed
        # The supervisor gets the first try, because it also finds processes outside the group.
        timer_at = lease_kill_at + margin_s / 2
        change_s = max(abs(kill_at - self._kill_at), abs(timer_at - self._timer_at))
        if change_s > _DEADLINE_PRECISION_S:
            self._kill_at, self._timer_at = kill_at, timer_at
            self._channel.send(messages.TIMER_AT, timer_at)
            self._channel.send(messages.KILL_AT, kill_at)

    def _kill_group(self) -> bool:
        """Kill what a dead supervisor has left. Return False while that is not permitted."""
        if messages.STARTED in self._reported:
            try:
                os.killpg(int(self._reported[messages.STARTED]), signal.SIGKILL)
            except ProcessLookupError:
                pass
            except PermissionError:
                return False
        return True

    def _was_killed(self) -> bool:
        """Whether the command's first process got SIGKILL from the supervisor or the kernel."""
        reported = self._reported
        has_lost_supervisor = messages.STARTED in reported and messages.EXITED not in reported
        return messages.KILLED in reported or has_lost_supervisor

    def _raise_failure(self) -> None:
        if messages.NOT_STARTED in self._reported:
            number = int(self._reported[messages.NOT_STARTED])
            raise OSError(number, os.strerror(number), self._command[0])
        if messages.KILLED in self._reported:
            raise LeaseLost(f"the command of {self._shard!r} was killed at the end of its lease")
        if messages.EXITED not in self._reported:
            raise ChildProcessError(
                f"the supervisor of {self._command[0]!r} ended with status"
                f" {self._supervisor.returncode}, so the command was killed"
            )
        if return_code := int(self._reported[messages.EXITED]):
            raise exits.CalledProcessError(return_code, self._command)

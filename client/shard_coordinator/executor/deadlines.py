"""Every deadline of a shard's stop, as pure functions.

A stop closes the shard, interrupts the work that is out of time, cancels the shard's task, repeats
a cancellation that was lost, and at last cuts the clean-up short. Most stops end before any of
these deadlines. All times are on the lease clock, and `NEVER` is an event that has not happened.
"""

import math
from typing import Final, NamedTuple

NEVER: Final = math.inf
LONG_WORK_S: Final = 1.0  # heartbeats report a request that has run for this long
SOON_S: Final = 30.0  # balancing waits for a task's block that should end within this time
CLEANUP_S: Final = 1.0  # for code to notice an interruption or a closed connection
MESSAGE_S: Final = 8.25  # how long after its arrival a WebSocket's message may delay a stop
QUICK_MESSAGE_S: Final = CLEANUP_S / 2  # such a message can still end after its socket has closed
EXIT_SHARE: Final = 0.8  # of the time limit for leaving; the rest is for the stop code
OWN_END_S: Final = 5.0  # how long a task that has seen the stop may take to end by itself
_LATE_WORK_S: Final = 20.0  # the least time for work that began during the wait
_RETURN_S: Final = 10.0  # most tasks that stop themselves return within this time
_SAVE_S: Final = 0.5  # the end of the lease is kept for the stop code
# After an overdue release, the rest of the lease is all the time that the stop code has.
_OVERDUE_WORK_SHARE: Final = 0.1
_LEASE_MARGIN_S: Final = 0.1  # so that a task ends before the next owner starts
_REPEAT_MIN_S: Final = 0.05  # a loop that catches every cancellation must not use a whole core
_ABANDONED_THREAD_S: Final = 15.0  # less than the time for an exit
_THREAD_S: Final = 300.0
_LEADER_FIRST_S: Final = 3.0  # in a move, the leader gives up first, and reports a failed stop
HEALTH_GRACE_S: Final = 15.0  # as for the leader, a shorter failure of `health` changes nothing


class StopLimits(NamedTuple):
    """The settings from which the deadlines follow."""

    finish_s: float = 0.0  # `finish_timeout_s`
    exit_began_at: float = NEVER
    exit_s: float = 0.0  # `leave_timeout_s`
    late_blocks_s: float = 0.0  # for how long an exit waits for work if there is a late block
    # The defaults are long, because a program may catch a cancellation and save afterwards.
    repeat_s: float = 30.0  # for a task that has dropped its cancellation, while the lease lasts
    clean_up_min_s: float = 30.0  # for a `finally`, even if the lease is over


class Deadlines(NamedTuple):
    """When each step of a stop is due."""

    ask_at: float  # a task that stops itself is asked, even beside other work
    limit_at: float  # the shard admits no more requests, but still the blocks of running work
    close_at: float  # the shard admits no more work
    interrupt_at: float  # the work that began at `work_began_at` is cancelled
    save_at: float  # all work is, and every connection, because the lease is ending
    cancel_at: float  # a task that has seen the stop is cancelled
    repeat_at: float  # a cancellation that was lost is repeated
    cancel_all_at: float  # the run's tasks no longer wait for each other
    cut_at: float  # they are cancelled even in their clean-up


class UnhealthyDeadlines(NamedTuple):
    """The earlier steps of a stop, while the health check fails."""

    close_at: float  # the shard admits no more work
    interrupt_at: float  # the request that began at `began_at` is cancelled


def stop_deadlines(
    limits: StopLimits,
    *,
    lease_ends_at: float = NEVER,
    required_at: float = NEVER,
    overdue_at: float = NEVER,
    work_began_at: float = NEVER,
    work_ended_at: float = NEVER,
    cancelled_at: float = NEVER,
    cancellation_lost_at: float = NEVER,
    has_late_block: bool = False,
) -> Deadlines:
    """Return the deadlines that follow from these events.

    A move is required unless the coordinator would withdraw it, as it does for balancing. It is
    overdue once the coordinator has stopped renewing the shard's lease because of it.
    """
    finish_at = required_at + limits.finish_s
    late_work_ends_at = work_began_at + min(limits.finish_s, _LATE_WORK_S)
    exit_work_s = limits.exit_s * EXIT_SHARE
    exit_wait_s = max(exit_work_s, limits.late_blocks_s) if has_late_block else exit_work_s
    save_at = lease_ends_at - _SAVE_S
    if overdue_at < lease_ends_at:
        save_at = min(save_at, overdue_at + _OVERDUE_WORK_SHARE * (lease_ends_at - overdue_at))
    last_at = lease_ends_at - _LEASE_MARGIN_S
    repeat_at = min(cancellation_lost_at + limits.repeat_s, last_at)
    return Deadlines(
        ask_at=min(finish_at - _RETURN_S, limits.exit_began_at),
        limit_at=limits.exit_began_at + min(exit_work_s, limits.finish_s) / 2,
        close_at=min(finish_at, limits.exit_began_at + exit_work_s / 2),
        interrupt_at=min(
            max(finish_at, late_work_ends_at), limits.exit_began_at + exit_wait_s, save_at
        ),
        save_at=save_at,
        cancel_at=min(work_ended_at + OWN_END_S, last_at),
        repeat_at=max(repeat_at, cancellation_lost_at + _REPEAT_MIN_S),
        cancel_all_at=last_at,
        # A process that wakes up after its lease must still close its connections.
        cut_at=max(last_at, cancelled_at + limits.clean_up_min_s),
    )


def is_late_block(limits: StopLimits, began_at: float) -> bool:
    """Whether a block began in the second half of an exit's time for work.

    Running work may begin one then, because a refusal could leave half of a change. A cancellation
    inside the block could do the same, so the exit waits longer for it. A block that begins in that
    extra time does not count, or a loop of blocks would always use it up.
    """
    exit_work_s = limits.exit_s * EXIT_SHARE
    return exit_work_s / 2 <= began_at - limits.exit_began_at < exit_work_s


def unhealthy_deadlines(
    work_s: float, *, failing_since: float, required_at: float, began_at: float = -math.inf
) -> UnhealthyDeadlines:
    """Return when an unhealthy worker closes a shard, and interrupts a request of `began_at`.

    Its requests may all hang. They get `work_s`, in two halves as in an exit.
    """
    since = max(required_at, failing_since + HEALTH_GRACE_S)
    return UnhealthyDeadlines(
        close_at=since + work_s / 2, interrupt_at=max(since + work_s, began_at + work_s / 2)
    )


def next_owner_deadline(stop_began_at: float, release_timeout_s: float, lease_s: float) -> float:
    """Return when a stop has taken so long that the leader would have started the next owner."""
    return stop_began_at + release_timeout_s + lease_s + _LEADER_FIRST_S


def thread_deadline(abandoned_at: float, timed_out_at: float, cancelled_at: float) -> float:
    """Return until when a run waits for a thread's call, which no task awaits since `abandoned_at`.

    The wait is short if the program gave up on the call: it timed out, or went on without it.
    """
    if abandoned_at <= max(timed_out_at, cancelled_at - CLEANUP_S):
        return abandoned_at + _ABANDONED_THREAD_S
    return cancelled_at + _THREAD_S

"""Stops the loops that take messages from a queue, and start a task for each.

Such a loop enters no block, so it is never refused. Its tasks are, and each of them then frees its
slot at once, so the loop would empty its queue. The invariant is that a stop never makes a loop
take more messages than it would have taken anyway.

Cancelling the loop would be simpler, but its task group would cancel the open blocks too. The loop
is therefore *paused*: it runs no further step until the run's cancellation, which follows the last
block. That happens at the earlier of two moments:

- It waits for a slot of an `asyncio.Semaphore`. If it takes its message afterwards, none is lost.
- One of its tasks is refused. It loses the messages that it has at that moment.

A loop that needs no wait between its slot and its task may have taken the message earlier. It goes
on while new blocks are admitted, since its batch or its queue may end. That does not apply if one
function both waits and starts the task: programs of that form rely on a quick stop.

The second moment can find the loop anywhere: it may hold a pool's only connection, or also read the
responses that open blocks wait for. If those stand still or poll, the loop is therefore resumed
for good, and its further tasks of the refused kind wait in its place. They keep their slots.
After the last block they are refused too, so that each can put its message back. If such tasks
have also ended without a block, they wait only for a second: Socket.IO's reader starts the same
function for an event and for a response.

A paused loop may also lose the run's cancellation, in code that catches it and goes on. Such a loop
gets the cancellation from its next `create_task` for the refused function. An earlier moment could
cut a clean-up short.

The remaining cases, in which each further turn can cost the messages that the loop takes in it:

- A stopped loop's wait for the semaphore is cancelled at once, or it would keep a slot from others.
- A semaphore in a helper may limit something else. It stops the loop only when the shard closes,
  and not one that holds an asyncio lock or will read `is_wanted_elsewhere`.
- A starter that is no loop, or is about to end, gets one more turn.
- If the pause triggers a timeout of the loop, one cancellation is deferred. anyio repeats its own
  without a break, so each of its timeouts gives a turn.
- A loop is not paused once one of its tasks has entered another shard's block.
"""

import asyncio
import itertools
import logging
import sys
import weakref
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from shard_coordinator._support.user_code.stepped import suspension
from shard_coordinator.executor.deadlines import NEVER
from shard_coordinator.executor.runs.inference.blocks import Blocks
from shard_coordinator.executor.runs.inference.frame_rules import (
    holds_lock,
    is_sleeping,
    semaphore_caller,
)
from shard_coordinator.executor.runs.inference.members import WatchedMember
from shard_coordinator.executor.runs.members import Role
from shard_coordinator.executor.runs.survivors import name_of
from shard_coordinator.ownership.blocks import Block
from shard_coordinator.ownership.shard import Shard

_log: Final = logging.getLogger("shard_coordinator.bodies")

_STANDSTILL_S: Final = 1.0

_Waits = frozenset[asyncio.Future[Any] | None]


class _Start(NamedTuple):
    """How a task started another during the stop."""

    origin: object
    is_repeat: bool  # an earlier task of this starter was refused already
    had_seen_stop: bool


def _origin(member: WatchedMember) -> object:
    """Return what the tasks of one loop have in common. All tasks of anyio have the same name."""
    return name_of(member.work), member.started_in


def note_task_end(member: WatchedMember) -> None:
    """Record at its starter if a task has ended without a block."""
    if not (member.has_worked or member.starts_workers):
        starter, origin = next(member.ancestors(), None), _origin(member)
        if starter is not None and origin not in starter.blockless_origins:
            starter.blockless_origins |= {origin}


def _may_deliver_response(member: WatchedMember) -> bool:
    starter = next(member.ancestors(), None)
    return starter is not None and _origin(member) in starter.blockless_origins


def _may_have_message(loop: WatchedMember, children: list[WatchedMember]) -> bool:
    """Whether a loop that waits for a slot seems to have taken its next message already."""
    if loop.waits_after_slot or not loop.has_other_waits:
        return False
    # A task that the loop has awaited, and that started the worker, may have taken the message.
    own = [one for one in children if next(one.ancestors(), None) is loop and not one.task.done()]
    has_waited_since_task = not loop.has_just_started_task
    return any(has_waited_since_task or one.began_without_wait for one in own)


class Loops:
    """The loops of one run that should end."""

    def __init__(self, shard: Shard, blocks: Blocks, members: Mapping[Any, WatchedMember]) -> None:
        self._shard, self._blocks, self._members = shard, blocks, members
        # Those that have started refused tasks, with the origins of those tasks.
        self._refused: Final = weakref.WeakKeyDictionary[WatchedMember, set[object]]()
        # For each task that began during the stop: the tasks that led to it, up to the first that
        # is older than the stop.
        self._starters: Final = weakref.WeakKeyDictionary[
            WatchedMember, dict[WatchedMember, _Start]
        ]()
        self._paused: Final[
            dict[WatchedMember, asyncio.Future[None] | None]
        ] = {}  # with what wakes each
        self._waits: _Waits = frozenset()  # of the stop, at the last check for a standstill
        self._check_at = NEVER
        self._needed: Final = weakref.WeakSet[
            WatchedMember
        ]()  # loops that a standstill has resumed
        self._has_released_tasks = False

    # At a semaphore

    def withdraw_slot_waits(self) -> bool:
        """Take each loop out of its semaphore's queue for good. Return whether there was one.

        A loop that was only paused would be given a slot, which other shards may need.
        """
        workers = set(self._open_blocks().values())
        children: dict[WatchedMember, list[WatchedMember]] = {}
        for worker in workers:
            for child, parent in itertools.pairwise(worker.lineage()):
                if not parent.serves_others and workers.isdisjoint([parent, *parent.ancestors()]):
                    children.setdefault(parent, []).append(child)
        loops = [one for one in children if self._stops_at_slot(one, children[one])]
        if not loops or not self._blocks.may_end_workers():
            return False
        withdrawn = [loop for loop in loops if loop.awaited is not None and loop.awaited.cancel()]
        for loop in withdrawn:
            loop.role, loop.is_waiting_for_end = Role.OWNED, True
            level = logging.INFO if loop.has_just_started_task else logging.WARNING
            _log.log(
                logging.ERROR if _may_have_message(loop, children[loop]) else level,
                "loop_stopped_at_semaphore namespace=%s shard=%r coroutine=%s hint=%s",
                self._shard.namespace,
                self._shard.key,
                name_of(loop.work),
                "if it took messages before this wait, they are lost; use `stops_itself=True`",
            )
        return bool(withdrawn)

    def _stops_at_slot(self, loop: WatchedMember, children: list[WatchedMember]) -> bool:
        """Whether the loop waits for a semaphore to start another such child, and should not."""
        caller = semaphore_caller(loop.work)
        if caller is None:
            return False
        if any(caller is child.started_in for child in children):
            return True
        if _may_have_message(loop, children) and not self._shard.activity.is_stopping:
            return False
        # In another function, the semaphore may limit something else, such as calls of an API.
        if loop.will_check_for_stop or loop.has_seen_stop or holds_lock(loop.work):
            return False
        user = semaphore_caller(loop.work, asyncio.Semaphore.__aenter__)
        if user and not self._shard.activity.is_stopping:  # a batch may still pass through a client
            return loop.has_just_started_task and any(user is one.started_in for one in children)
        is_task_per_block = not all(self._blocks.has_ended_block(one.task) for one in children)
        return loop.has_just_started_task or is_task_per_block

    # At a refused task

    def note_start(self, member: WatchedMember, parent: WatchedMember) -> None:
        """Record who has started a task while the run should end."""
        earlier = self._starters.get(parent, {})
        starters = {one: start for one, start in earlier.items() if not one.task.done()}
        start = _Start(_origin(member), parent in self._refused, parent.has_seen_stop)
        self._starters[member] = starters | {parent: start}
        if parent in self._needed and start.origin in self._refused.get(parent, ()):
            member.is_paused, self._paused[member] = True, None

    def goes_on_after_cancellation(self, loop: WatchedMember, started: WatchedMember) -> bool:
        """Whether the current task ignores its cancellation, and starts a refused function."""
        # `has_lost_cancellation` would be true only from its next step on.
        is_ignored = loop.is_cancelled and loop.was_delivered and sys.exception() is None
        return is_ignored and _origin(started) in self._refused.get(loop, ())

    def forget_starts(self) -> None:
        """Undo `note_start`, because the move was withdrawn."""
        self._starters.clear()

    def began_during_stop(self, member: WatchedMember) -> bool:
        """Whether another task has started this one while the run should end."""
        return member in self._starters

    def has_started_refused_task(self, member: WatchedMember) -> bool:
        """Whether a task that it started during the stop was refused."""
        return member in self._refused

    def note_refused_task(self, member: WatchedMember) -> None:
        """Pause the loop that has started this task."""
        workers = set(self._open_blocks().values())
        for starter, start in self._starters.get(member, {}).items():
            # These may be no loops, or about to end. They are paused if they start another one.
            may_wrap_task = self.began_during_stop(starter)
            may_end_itself = starter.has_seen_stop or starter.checks_for_stop
            may_go_on = may_wrap_task or may_end_itself or starter in workers
            has_seen_stop_since = starter.has_seen_stop and not start.had_seen_stop
            is_repeat = start.is_repeat and not has_seen_stop_since
            self._refused.setdefault(starter, set()).add(start.origin)
            if starter not in self._needed and (is_repeat or not may_go_on):
                self._pause(starter)

    def note_refused_call(self, caller: WatchedMember) -> None:
        """Pause the loop behind a thread's call. The caller may first handle one `Misdirected`."""
        if caller in self._refused:
            self._pause(caller)
        self._refused.setdefault(caller, set())
        self.note_refused_task(caller)

    def _pause(self, loop: WatchedMember) -> None:
        is_run_cancelled = any(one.was_cancelled for one in loop.ancestors())
        is_cleaning_up = loop.was_cancelled or (
            loop.is_cancelled and (is_run_cancelled or loop.is_handling_cancellation)
        )
        if loop.is_paused or loop.serves_others or is_cleaning_up or loop.task.done():
            return
        loop.is_paused, self._paused[loop] = True, None
        for block in self._blocks.open():
            if block.worker() is loop.task:
                block.is_held = True  # or the stop would wait for the loop that it has paused
        self._shard.activity.notify()

    def hold_step(
        self, loop: WatchedMember, error: BaseException | None, *, is_cleaning_up: bool
    ) -> Any:
        """Return what a paused loop waits for in place of its step, or None if it is cancelled.

        Before the clean-up, one cancellation is deferred. It is usually a timeout that the pause
        has caused, after which the loop would take another message.
        """
        if isinstance(error, asyncio.CancelledError) and not loop.was_delivered:
            if is_cleaning_up or loop.is_cancellation_deferred:
                self._resume(loop)
                return None
            loop.is_cancellation_deferred = True
        self._paused[loop] = suspension()
        return self._paused[loop]

    def resume_all(self) -> None:
        """Let the paused loops go on."""
        for loop in list(self._paused):
            self._resume(loop)

    def release_waiting_tasks(self) -> bool:
        """Once, let the tasks begin that wait in place of a loop. Return whether there were any."""
        waiting = [one for one in self._paused if not one.has_stepped]
        if self._has_released_tasks or not waiting:
            return False
        self._has_released_tasks = True
        self._needed.clear()
        for one in waiting:
            self._resume(one)
        return True

    def _resume(self, loop: WatchedMember) -> None:
        wake_up = self._paused.pop(loop)
        if wake_up is not None and not wake_up.done():
            if loop.is_cancellation_deferred:
                wake_up.cancel()
            else:
                wake_up.set_result(None)
        loop.is_paused = loop.is_cancellation_deferred = False

    # When the stop needs a loop

    def resolve_standstill(self, now: float) -> float:
        """Release the loops if the stop may be waiting for them. Return when to check again."""
        withdrawn = [one for one in self._members.values() if one.is_waiting_for_end]
        if not (self._paused or self._needed or withdrawn):
            self._check_at = NEVER
            return NEVER
        if now < self._check_at < NEVER:
            return self._check_at
        for one in list(self._paused):
            if not one.has_stepped and _may_deliver_response(one):
                self._resume(one)
        blocks = self._open_blocks()
        awaited = self._awaited_tasks(set(blocks.values()))
        waits = frozenset(one.awaited for one in awaited)
        sleeps = {one.awaited for one in awaited if is_sleeping(one.work)}
        stands_still = waits == self._waits and not sleeps
        may_poll = bool(blocks and sleeps - self._waits)
        is_first_check = self._check_at == NEVER
        self._waits, self._check_at = waits, now + _STANDSTILL_S
        if is_first_check or not (stands_still or may_poll):
            return self._check_at
        if not self._shard.activity.work():
            self._release_for_clean_up(withdrawn)
        is_overdue = all(not one.is_in_thread and self._blocks.is_overdue(one) for one in blocks)
        if waits and is_overdue:
            for loop in [one for one in self._paused if one.has_stepped]:
                self._needed.add(loop)
                self._resume(loop)
        return self._check_at

    def _release_for_clean_up(self, withdrawn: list[WatchedMember]) -> None:
        """End the loops that a `finally` may await without cancelling them."""
        for loop in withdrawn:
            if any(one.was_cancelled for one in loop.ancestors()):
                loop.returns_if_cancelled = True
                loop.cancel()
        for loop in [one for one in self._paused if one.is_cancellation_deferred]:
            self._resume(loop)

    def _awaited_tasks(self, workers: set[WatchedMember]) -> list[WatchedMember]:
        """Return the tasks of the open blocks, or else those that are cleaning up."""
        members = self._members.values()
        running = [one for one in members if one.held_error is None and not one.is_paused]
        if workers:
            return [one for one in running if not workers.isdisjoint([one, *one.ancestors()])]
        return [one for one in running if one.is_cancelled or one.has_seen_stop]

    def _open_blocks(self) -> dict[Block, WatchedMember]:
        """Return the blocks that a move waits for, each with its task or its thread's caller."""
        blocks = [use for use in self._shard.activity.work() if isinstance(use, Block)]
        tasks = {block: block.caller() for block in blocks}
        return {one: self._members[task] for one, task in tasks.items() if task in self._members}

"""The pure state machine that decides when to prepare, start and stop each shard.

`step(event, now)` returns actions, and `wake_at` tells the caller when to send `TimePassed`. These
invariants hold for any order of events:

- A shard has at most one callback in progress, and finishes stopping before it starts again.
- Shards start only while CONNECTED. The assignment set must come from the cluster that granted or
  restored the lease, and be at least as new as that heartbeat.
- An epoch acknowledged as released or failed never starts again, because the acknowledgement can
  arrive late and cause a reassignment.
- Sets older than the current one are ignored. Without a current set, running shards continue.
- A shard with an overdue release stays blocked until a set is at least as new as the heartbeat
  response that reported it.
- A shard that loses ownership while starting is stopped as soon as its start returns.
- A shard that the coordinator gave up is acknowledged as failed only after its stop has ended.
- A queued stop is dropped only if the shard was owned throughout, and now has a higher epoch.
- A stop is confirmed as clean at most once, and only if its epoch can never start again.

A higher epoch is adopted in place. Another owner in between would have required a release, an
expiry or a closed incarnation, and each of those stops the shard locally.

`on_lease_loss = "continue"` needs a full attempt with no sign of a quorum: no node has rejected a
heartbeat, and no poll has reported contact with a leader. An executor that slept past its expiry
made no attempt, so it stops.
"""

from collections.abc import Callable, Collection, Container, Iterable
from typing import Final, assert_never

from shard_coordinator.executor.shards import local_shard
from shard_coordinator.executor.shards.events import (
    Acknowledge,
    Action,
    Adopt,
    AssignmentSet,
    CallbackEnded,
    Closed,
    Delta,
    DesiredState,
    Event,
    GivenUp,
    Leaving,
    Lost,
    Outcome,
    Prepare,
    Renewed,
    RestartRequested,
    Resume,
    Revoke,
    SetArrived,
    Start,
    Stop,
    Suspended,
    TimePassed,
)
from shard_coordinator.executor.shards.local_shard import (
    IN_CALLBACK,
    LIVE,
    LocalShard,
    Phase,
    ReleasedEpochs,
)
from shard_coordinator.ownership.lease import LeaseState
from shard_coordinator.wire.protocol import Cursor


class Reconciler:
    """Reconciles local shards with their assignments, across an executor's incarnations."""

    def __init__(self, *, has_prepare: bool, queued: Container[str] = ()) -> None:
        """`queued` holds the keys whose `Stop` is waiting for its turn, and so is not hung."""
        self.has_prepare: Final = has_prepare
        # A key that this refuses is neither prepared nor started. `TimePassed` asks again.
        self.may_start: Callable[[str], bool] = lambda _key: True
        self._queued: Final = queued
        self._lease = LeaseState.SUSPENDED
        # Cursor of the heartbeat that granted or restored the lease.
        self._floor: Cursor | None = None
        self._assigned: AssignmentSet | None = None
        # Shards with an overdue release -> revision of the last response that reported it.
        self._withheld: dict[str, int] = {}
        self._hung_stop_s = local_shard.HUNG_STOP_S
        self._is_leaving = False
        self._stops_all = False
        self._shards: dict[str, LocalShard] = {}
        # The keys of live or assigned shards, except those that simply start, run or stop.
        self._unsettled: Final[dict[str, None]] = {}
        self._changed: dict[str, None] = {}
        self._released: Final = ReleasedEpochs()
        # By key, the assigned epoch whose `last_stop_was_clean` a start has used.
        self._clean_starts: Final[dict[str, int]] = {}

    @property
    def cursor(self) -> Cursor | None:
        """The cursor of the current assignment set, or None if there is no set."""
        return None if self._assigned is None else self._assigned.cursor

    @property
    def assigned(self) -> AssignmentSet | None:
        """The current assignment set."""
        return self._assigned

    @property
    def floor(self) -> Cursor | None:
        """The oldest cursor accepted for an assignment set. None while there is no lease."""
        return self._floor

    @property
    def is_leaving(self) -> bool:
        """Whether the executor will start no more shards."""
        return self._is_leaving

    @property
    def is_empty(self) -> bool:
        """Whether no shard is assigned or live."""
        return self._assigned is not None and not self._assigned.entries and not self.live_count

    @property
    def live_count(self) -> int:
        """The number of shards that are prepared, running or in a callback."""
        return sum(shard.phase in LIVE for shard in self._shards.values())

    def running(self) -> dict[str, int]:
        """Return the epochs of this incarnation's started shards, including stopping ones."""
        # Copy atomically, because callbacks call this from other threads.
        shards = list(self._shards.values())
        return {
            shard.key: shard.epoch for shard in shards if shard.is_running and not shard.is_orphan
        }

    def held(self) -> dict[str, int]:
        """Return the epochs to report in a heartbeat; see `LocalShard.is_held`."""
        return {key: shard.epoch for key, shard in self._shards.items() if shard.is_held}

    def take_changes(self) -> dict[str, LocalShard | None]:
        """Return the shards that may have changed since the last call, or None if one is gone."""
        keys, self._changed = self._changed, {}
        return {key: self._shards.get(key) for key in keys}

    def last_held(self) -> dict[str, int]:
        """Return the epochs of shards stopped by a lost lease, until the next assignment set."""
        return self._released.last_held(self.held)

    def withheld(self, cursor: Cursor, overdue: Collection[str]) -> list[str]:
        """Return the keys in `overdue` that have not been granted again since `cursor`."""
        return [
            key for key in overdue if self._assigned is None or not self._assigned.runs(key, cursor)
        ]

    def wake_at(self) -> float | None:
        """Return the time of the next retry or timeout, if any."""
        if self._assigned is None:
            return None
        waiting = (
            shard.wait_ends_at
            for shard in filter(None, map(self._shards.get, self._unsettled))
            if (shard.phase is Phase.BACKING_OFF and self._may_begin(shard.key, shard.epoch))
            or (shard.phase is Phase.PREPARED and shard.key not in self._assigned.entries)
            or self._blocked_epoch(shard) is not None
        )
        return min(waiting, default=None)

    def epoch(self, key: str) -> int:
        """Return the epoch of a live shard."""
        return self._shards[key].epoch

    def is_assigned(self, key: str) -> bool:
        """Whether the current set tells this executor to run the shard."""
        _, state = self._assignment(key) or (0, None)
        return state == "run"

    def is_wanted(self, key: str) -> bool:
        """Whether a queued start or prepare callback should still run."""
        shard = self._shards.get(key)
        is_connected = self._lease is LeaseState.CONNECTED
        if shard is None or shard.is_orphan or shard.is_revoked or not is_connected:
            return False
        assignment = self._assignment(key)
        wanted: DesiredState = "prepare" if shard.phase is Phase.PREPARING else "run"
        return assignment is not None and assignment[1] == wanted and not self._is_leaving

    def has_failed_before(self, key: str) -> bool:
        """Whether the start in progress follows a failed attempt."""
        return self._shards[key].failed_starts > 0

    def take_clean_start(self, key: str) -> bool:
        """Whether the start that now begins follows a clean stop.

        The assignment goes on saying so after a failed start, a restart or a lost lease. The last
        run is then this executor's own, so only the first start of an epoch counts.
        """
        epoch = self._shards[key].epoch
        if self._assigned is None or key not in self._assigned.after_clean_stop:
            return False
        if self._assignment(key) != (epoch, "run") or self._clean_starts.get(key) == epoch:
            return False
        self._clean_starts[key] = epoch
        return True

    def is_unwanted(self, key: str) -> bool:
        """Whether a shard would be stopped as soon as its start or prepare callback returns."""
        shard = self._shards[key]
        if shard.phase is Phase.STARTING:
            return self._must_stop(shard)
        is_unassigned = self._assigned is not None and self._assignment(key) is None
        return is_unassigned or self._is_leaving or self._has_lost_ownership(shard)

    def may_serve(self, key: str) -> bool:
        """Whether a shard may act until its stop begins: nobody else can own it before then."""
        shard = self._shards[key]
        if self._has_lost_ownership(shard) or shard.is_revoked:
            return False
        epoch, state = self._assignment(key) or (-1, None)
        return self._assigned is None or (epoch >= shard.epoch and state != "prepare")

    def is_awaited(self, key: str) -> bool:
        """Whether the coordinator is waiting for the shard's stop."""
        _, state = self._assignment(key) or (0, None)
        return state == "release" or self._shards[key].was_withheld

    def release_cause(self, key: str) -> str:
        """Return the cause that the coordinator gave for the shard's release, or nothing."""
        return "" if self._assigned is None else self._assigned.causes.get(key, "")

    def is_overdue(self, key: str) -> bool:
        """Whether the coordinator asked for the shard's release and no longer renews its lease."""
        _, state = self._assignment(key) or (0, None)
        if state == "run":  # the polls are behind, and only a heartbeat has told of the release
            return key in self._withheld
        return state == "release" and self._shards[key].was_withheld

    def step(self, event: Event, now: float) -> list[Action]:  # noqa: C901, PLR0911 - a table
        """Apply an event and return the actions to perform, in order."""
        match event:
            case Renewed():
                return self._renewed(event, now)
            case Suspended():
                if self._lease is LeaseState.CONNECTED:
                    self._lease = LeaseState.SUSPENDED
                return []
            case Lost():
                return self._lease_lost(now)
            case Closed():
                return self._lease_lost(now, is_closed=True)
            case SetArrived(assigned, delta):
                return self._set_arrived(assigned, delta, now)
            case CallbackEnded(key, error, was_begun=False):
                return self._callback_skipped(key, now, was_cancelled=error is not None)
            case GivenUp():
                return self._given_up(event, now)
            case RestartRequested(key):
                return self._restart(key, now)
            case CallbackEnded(key, error):
                confirmation = self._confirm_stop(key) if event.is_clean else []
                return confirmation + self._callback_ended(key, error, event.fence_epoch, now)
            case Leaving(stops_all):
                self._is_leaving = True
                self._stops_all = self._stops_all or stops_all
                return self._converge_all(now)
            case TimePassed():
                return self._converge_all(now)
            case _:
                assert_never(event)

    # Event handlers

    def _renewed(self, event: Renewed, now: float) -> list[Action]:
        cursor, lease_before = event.cursor, self._lease
        ownership_before = (self._floor, self._withheld.keys())
        if self._floor is None or self._floor.cluster_id != cursor.cluster_id:
            self._floor = cursor
            self._assigned = None
            self._withheld = {}
        self._lease = LeaseState.SUSPENDED if event.is_late else LeaseState.CONNECTED
        overdue = self.withheld(cursor, event.overdue)
        self._withheld = self._withheld | dict.fromkeys(overdue, cursor.revision)
        self._hung_stop_s = max(local_shard.HUNG_STOP_S, event.ttl_s)
        for shard in filter(None, map(self._shards.get, overdue)):
            shard.was_withheld = True
        if ownership_before != (self._floor, self._withheld.keys()):
            return self._converge_all(now)
        if self._lease is lease_before:
            return []
        # Visiting every shard after a late renewal would make the next one late too.
        return [action for key in list(self._unsettled) for action in self._converge(key, now)]

    def _lease_lost(self, now: float, *, is_closed: bool = False) -> list[Action]:
        self._released.record_lease_loss(self._shards.values())
        for shard in self._shards.values():
            shard.is_orphan |= is_closed
            shard.lost_lease = True
        self._lease = LeaseState.LOST
        self._floor = None
        self._assigned = None
        self._withheld = {}
        return self._converge_all(now)

    def _set_arrived(
        self, assigned: AssignmentSet, delta: Delta | None, now: float
    ) -> list[Action]:
        bound = self._floor if self._assigned is None else self._assigned.cursor
        if bound is None or bound.cluster_id != assigned.cursor.cluster_id:
            return []
        if assigned.cursor.revision < bound.revision:
            return []
        previous, self._assigned = self.cursor, assigned
        revision = assigned.cursor.revision
        self._withheld = {key: at for key, at in self._withheld.items() if at > revision}
        self._released.clear_last_held()
        if delta is None or delta.since != previous:
            self._forget_clean_starts([*self._clean_starts])
            return self._converge_all(now, is_new_set=True)
        self._forget_clean_starts(delta.keys)
        keys = self._unsettled | dict.fromkeys(delta.keys)
        return [action for key in keys for action in self._converge(key, now, is_new_set=True)]

    def _forget_clean_starts(self, keys: Iterable[str]) -> None:
        for key in keys:
            if self._assignment(key) is None:
                self._clean_starts.pop(key, None)

    def _given_up(self, event: GivenUp, now: float) -> list[Action]:
        shard = self._shards.get(event.key)
        if shard is None or shard.phase is not Phase.RUNNING or shard.epoch != event.epoch:
            return []
        shard.is_given_up, shard.error, shard.fence_epoch = True, event.error, event.fence_epoch
        return self._converge(event.key, now)

    def _restart(self, key: str, now: float) -> list[Action]:
        if (shard := self._shards.get(key)) is None:
            return []
        shard.must_restart = True
        return self._converge(key, now)

    def _callback_skipped(self, key: str, now: float, *, was_cancelled: bool) -> list[Action]:
        shard = self._shards.get(key)
        if shard is None or shard.phase not in {Phase.STARTING, Phase.PREPARING}:
            raise LookupError(f"no start of shard {key!r} is waiting")
        if shard.was_prepared and not was_cancelled:
            shard.phase, shard.is_revoked = Phase.PREPARED, False
        else:
            del self._shards[key]
        return self._converge(key, now, is_new_set=was_cancelled)

    def _callback_ended(
        self, key: str, error: str | None, fence_epoch: int, now: float
    ) -> list[Action]:
        shard = self._shards.get(key)
        if shard is None or shard.phase not in IN_CALLBACK:
            raise LookupError(f"no callback of shard {key!r} is in progress")
        actions: list[Action] = []
        is_finished = shard.phase is Phase.STOPPING
        if not is_finished:
            shard.fence_epoch = fence_epoch
        match shard.phase:
            case Phase.STARTING if error is None:
                shard.phase, shard.was_started = Phase.RUNNING, True
            case Phase.STARTING:
                will_retry = shard.record_failed_start(error or "", now)
                actions += [] if will_retry else self._ack_failed(shard)
            case Phase.PREPARING if error is None:
                shard.phase, shard.was_prepared = Phase.PREPARED, True
                if self._assignment(key) == (shard.epoch, "prepare"):
                    actions.append(Acknowledge(Outcome.PREPARED, key, shard.epoch))
            case Phase.PREPARING:
                shard.mark_failed(error or "")
                actions += self._ack_failed(shard)
            case _:  # a stop counts as finished even if it raised
                actions += self._stopped(shard)
        # Also handle assignments that arrived while the shard was stopping.
        return actions + self._converge(key, now, is_new_set=is_finished)

    def _confirm_stop(self, key: str) -> list[Action]:
        shard = self._shards[key]
        if not shard.was_started or shard.may_be_reassigned or shard.is_given_up:
            return []
        if not (self._is_leaving or self._assignment(key) == (shard.epoch, "release")):
            return []  # it may start again, and the confirmation would then cover that run too
        return [Acknowledge(Outcome.STOPPED_CLEANLY, key, shard.epoch)]

    def _ack_failed(self, shard: LocalShard) -> list[Action]:
        if shard.is_orphan or self._assigned is None:
            return []
        self._released.release(shard.key, shard.epoch)
        return [Acknowledge(Outcome.FAILED, shard.key, shard.epoch, shard.error, shard.fence_epoch)]

    def _stopped(self, shard: LocalShard) -> list[Action]:
        assignment = self._assignment(shard.key)
        if shard.is_given_up and not shard.is_orphan and assignment == (shard.epoch, "run"):
            shard.mark_failed(shard.error)
            return []  # `_converge_failed` acknowledges it
        del self._shards[shard.key]
        may_run_again = self._assigned is None or assignment == (shard.epoch, "run")
        may_run_again = may_run_again and shard.key not in self._withheld
        # After a lease loss or during shutdown, the epoch may run again. A shard that was only
        # prepared has no epoch to release.
        if shard.is_orphan or may_run_again or not shard.was_started:
            return []
        self._released.release(shard.key, shard.epoch)
        if assignment is not None and assignment[1] == "release":
            return []  # `_begin` acknowledges it with the requested epoch
        return [Acknowledge(Outcome.RELEASED, shard.key, shard.epoch)]

    # Per-shard transitions

    def _converge_all(self, now: float, *, is_new_set: bool = False) -> list[Action]:
        keys = dict.fromkeys(self._shards) | self._unsettled
        if self._assigned is not None:
            keys |= dict.fromkeys(self._assigned.entries)
        return [
            action for key in keys for action in self._converge(key, now, is_new_set=is_new_set)
        ]

    def _converge(self, key: str, now: float, *, is_new_set: bool = False) -> list[Action]:
        actions = self._transition(key, now, is_new_set=is_new_set)
        self._changed[key] = None
        if self._is_settled(key):
            self._unsettled.pop(key, None)
        else:
            self._unsettled[key] = None
        return actions

    def _is_settled(self, key: str) -> bool:
        """Whether time, the end of a suspension and other shards' assignments cannot affect it."""
        shard = self._shards.get(key)
        if shard is None:
            return self._assignment(key) is None or (self._is_leaving and self.is_assigned(key))
        if shard.phase is Phase.STOPPING:
            return not shard.may_be_reassigned
        if shard.phase is Phase.RUNNING:
            return not shard.must_restart
        return shard.phase is Phase.STARTING

    def _transition(self, key: str, now: float, *, is_new_set: bool) -> list[Action]:
        shard = self._shards.get(key)
        if shard is None:
            return self._begin(key, is_new_set=is_new_set)
        match shard.phase:
            case Phase.PREPARING | Phase.STOPPING:
                return self._resume(shard) or self._wait_for_callback(shard, now)
            case Phase.STARTING:
                return (
                    self._revoke(shard) if self._has_lost_ownership(shard) else self._adopt(shard)
                )
            case Phase.RUNNING:
                return self._stop(shard) if self._must_stop(shard) else self._adopt(shard)
            case Phase.PREPARED:
                return self._converge_prepared(shard, now, is_new_set=is_new_set)
            case Phase.BACKING_OFF | Phase.FAILED:
                return self._converge_failed(shard, now, is_new_set=is_new_set)
            case _:
                assert_never(shard.phase)

    def _begin(self, key: str, *, is_new_set: bool) -> list[Action]:
        match self._assignment(key):
            case (epoch, "release"):
                self._released.release(key, epoch)
                return [Acknowledge(Outcome.RELEASED, key, epoch)] if is_new_set else []
            case (epoch, "run") if self._may_begin(key, epoch):
                self._shards[key] = LocalShard(key, epoch, Phase.STARTING)
                return [Start(key, epoch)]
            case (epoch, "prepare") if not self.has_prepare:
                return [Acknowledge(Outcome.PREPARED, key, epoch)] if is_new_set else []
            case (epoch, "prepare") if self._may_begin(key, None):
                self._shards[key] = LocalShard(key, epoch, Phase.PREPARING)
                return [Prepare(key, epoch)]
            case _:
                return []

    def _adopt(self, shard: LocalShard) -> list[Action]:
        match self._assignment(shard.key):
            case (epoch, "run") if epoch > shard.epoch and not shard.is_revoked:
                shard.epoch = epoch
                return [Adopt(shard.key, epoch)]
            case _:
                return []

    def _has_lost_ownership(self, shard: LocalShard) -> bool:
        """Whether the shard can be reassigned without waiting for its callbacks."""
        is_lost = self._lease is LeaseState.LOST or shard.is_orphan
        return is_lost or shard.key in self._withheld

    def _revoke(self, shard: LocalShard) -> list[Action]:
        if shard.is_revoked:
            return []
        shard.is_revoked = True
        return [Revoke(shard.key, shard.epoch)]

    def _must_stop(self, shard: LocalShard) -> bool:
        if self._has_lost_ownership(shard) or shard.is_revoked or self._stops_all:
            return True
        if shard.is_given_up:
            return True
        if shard.must_restart and self._lease is LeaseState.CONNECTED:  # or it could not start
            return True
        if self._assigned is None:
            return False
        assignment = self._assignment(shard.key)
        return assignment is None or assignment[1] != "run" or assignment[0] < shard.epoch

    def _stop(self, shard: LocalShard) -> list[Action]:
        shard.phase = Phase.STOPPING
        shard.is_revoked = not self.may_serve(shard.key)
        return [Stop(shard.key, shard.epoch)]

    def _resume(self, shard: LocalShard) -> list[Action]:
        if not shard.was_started or shard.key not in self._queued:
            return []
        shard.is_revoked = not self.may_serve(shard.key)
        epoch, state = self._assignment(shard.key) or (0, None)
        if state == "release" and epoch > shard.epoch and not (shard.is_revoked or self._stops_all):
            shard.epoch = epoch  # its move was withdrawn, and another has begun
            return [Adopt(shard.key, epoch)]
        if self._must_stop(shard) or not (adopt := self._adopt(shard)):
            return []
        shard.phase = Phase.RUNNING
        return [Resume(shard.key, shard.epoch), *adopt]

    def _wait_for_callback(self, shard: LocalShard, now: float) -> list[Action]:
        """Wait for the callback, but fail an assignment that is blocked by a hung stop."""
        epoch = self._blocked_epoch(shard)
        if epoch is None:
            return []
        shard.start_hung_stop_timer(epoch, now + self._hung_stop_s)
        if not shard.is_wait_over(now):
            return []
        self._released.release(shard.key, epoch)  # even if the stop returns later
        return [Acknowledge(Outcome.FAILED, shard.key, epoch, local_shard.HUNG_STOP)]

    def _converge_prepared(
        self, shard: LocalShard, now: float, *, is_new_set: bool
    ) -> list[Action]:
        is_finished = self._lease is LeaseState.LOST or self._is_leaving or shard.is_orphan
        assignment = self._assignment(shard.key)
        match assignment:
            case _ if is_finished:
                return self._stop(shard)
            case (epoch, "run"):
                if not self._may_begin(shard.key, epoch):
                    return []
                shard.phase, shard.epoch = Phase.STARTING, epoch
                return [Start(shard.key, epoch)]
            case (epoch, "prepare"):
                shard.cancel_linger_timer()
                # A handoff that was aborted in its warm-up starts again under the same epoch.
                if epoch == shard.epoch and not is_new_set:
                    return []
                shard.epoch = epoch
                return [Acknowledge(Outcome.PREPARED, shard.key, epoch)]
            case None:
                return self._linger(shard, now)
            case _:
                return self._stop(shard)

    def _linger(self, shard: LocalShard, now: float) -> list[Action]:
        if self._assigned is None:
            return []
        shard.start_linger_timer(now)
        return self._stop(shard) if shard.is_wait_over(now) else []

    def _converge_failed(self, shard: LocalShard, now: float, *, is_new_set: bool) -> list[Action]:
        if shard.phase is Phase.BACKING_OFF and self._is_assignment_ending(shard):
            # This releases it too. After a plain release, the leader must assume that it has run.
            del self._shards[shard.key]
            return self._ack_failed(shard)
        assignment = self._assignment(shard.key)
        is_same = assignment == (shard.epoch, "run") or (
            shard.phase is Phase.FAILED and assignment == (shard.epoch, "prepare")
        )
        # A FAILED shard stays failed when the lease is regained, and is reported again.
        is_finished = self._lease is LeaseState.LOST and shard.phase is Phase.BACKING_OFF
        if shard.is_orphan or is_finished or (self._assigned is not None and not is_same):
            del self._shards[shard.key]
            return self._begin(shard.key, is_new_set=is_new_set)
        if shard.phase is Phase.FAILED:
            return self._ack_failed(shard) if is_new_set else []
        if not (shard.is_wait_over(now) and is_same and self._may_begin(shard.key, shard.epoch)):
            return []
        shard.phase, shard.is_revoked = Phase.STARTING, False
        shard.must_restart = False
        return [Start(shard.key, shard.epoch)]

    def _is_assignment_ending(self, shard: LocalShard) -> bool:
        """Whether a release or this executor's exit is about to end the shard's assignment."""
        epoch, state = self._assignment(shard.key) or (0, None)
        is_ending = state == "release" or (state == "run" and self._stops_all)
        return is_ending and epoch == shard.epoch and not shard.is_orphan

    def _assignment(self, key: str) -> tuple[int, DesiredState] | None:
        return None if self._assigned is None else self._assigned.entries.get(key)

    def _blocked_epoch(self, shard: LocalShard) -> int | None:
        """Return the assigned epoch that is waiting only for this shard's stop, if any."""
        epoch, assignment = self._assignment(shard.key) or (0, None)
        is_due = assignment == "run" and shard.blocks(epoch) and self._may_begin(shard.key, epoch)
        return epoch if is_due and shard.key not in self._queued else None

    def _may_begin(self, key: str, epoch: int | None) -> bool:
        if self._lease is not LeaseState.CONNECTED or self._is_leaving:
            return False
        if not self.may_start(key):
            return False
        if epoch is None:  # preparing needs no ownership
            return True
        return key not in self._withheld and self._released.may_start(key, epoch)

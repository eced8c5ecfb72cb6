"""`Reconciler`, the executor's pure state machine, is safe for any order of events.

Hypothesis generates lease changes, assignment sets and callback results. A model tracks each
shard's phase from the reconciler's actions alone, and asserts that every action is allowed in that
phase. A second reconciler also gets each set's *delta*, the keys that changed since the previous
set, and must return the same actions.

The lease events are `Renewed`, `Suspended` (renewals are late), `Lost`, and `Closed` (the
coordinator ended the incarnation). A renewal excludes *overdue* shards, whose release is too late.
Actions run a callback (`Prepare`, `Start`, `Stop`), `Acknowledge` an outcome to the coordinator,
`Adopt` a higher epoch, or `Revoke` the permission to act from a shard that is still starting.
"""

from collections import Counter
from dataclasses import dataclass, replace
from typing import Literal

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from shard_coordinator.executor.shards.events import (
    Acknowledge,
    Adopt,
    AssignmentSet,
    CallbackEnded,
    Closed,
    Delta,
    Leaving,
    Lost,
    Outcome,
    Prepare,
    Renewed,
    Revoke,
    SetArrived,
    Start,
    Stop,
    Suspended,
    TimePassed,
)
from shard_coordinator.executor.shards.held import HeldShards
from shard_coordinator.executor.shards.reconciler import Reconciler
from shard_coordinator.wire.protocol import Cursor
from tests.client.assignments import Assignment, to_run

KEYS = ("a", "b", "c")
DESIRED_STATES = ("run", "prepare", "release", "run")  # "run" twice, to favour it


@dataclass
class LiveShard:
    """The model of a shard, from its first callback until its stop ends."""

    phase: Literal["preparing", "prepared", "starting", "running", "stopping"]
    has_started: bool = False
    is_revoked: bool = False
    has_lost_lease: bool = False
    is_of_closed_incarnation: bool = False


class ReconcilerModel(RuleBasedStateMachine):
    """Plays the coordinator and the callbacks, and checks the reconciler's actions."""

    def __init__(self):
        super().__init__()
        self.reconciler = Reconciler(has_prepare=True)
        self.reconciler_with_deltas = Reconciler(has_prepare=True)
        self.list = HeldShards(self.reconciler_with_deltas, {})
        self.now = 0.0
        # The coordinator.
        self.cluster_number = 1
        self.revision = 1
        self.highest_epoch = 10
        self.sent_sets: list[AssignmentSet] = []
        # The executor.
        self.is_connected = False
        self.is_leaving = False
        self.lease_cursor: Cursor | None = None  # of the renewal that began the current lease
        self.live: dict[str, LiveShard] = {}
        self.epochs: dict[str, int] = {}  # the latest of each key, even after its stop
        self.final_epochs: dict[str, int] = {}  # the highest acknowledged as released or failed
        self.overdue_at: dict[str, Cursor] = {}  # the last renewal that listed the key as overdue

    @property
    def cursor(self):
        return Cursor(f"c{self.cluster_number}", self.revision)

    def phase(self, key):
        return self.live[key].phase if key in self.live else None

    def keys_in_callbacks(self):
        phases = ("preparing", "starting", "stopping")
        return sorted(key for key in self.live if self.phase(key) in phases)

    def feed(self, event, delta=None):
        """Give both reconcilers the event, and check and apply the resulting actions."""
        actions = self.reconciler.step(event, self.now)
        event_with_delta = replace(event, delta=delta) if delta else event
        actions_with_deltas = self.reconciler_with_deltas.step(event_with_delta, self.now)
        assert Counter(actions_with_deltas) == Counter(actions)  # in any order
        assert self.reconciler_with_deltas.wake_at() == self.reconciler.wake_at()
        for action in actions:
            self.check_and_apply(action)

    @invariant()
    def the_list_for_heartbeats_follows_each_change(self):
        listed = self.list.report(self.now, 0.0, None)
        assert {key: held.epoch for key, held in listed.items()} == self.reconciler.held()
        assert set(self.list.starting) == {key for key in listed if self.phase(key) == "starting"}

    def check_and_apply(self, action):
        key, epoch = action.key, action.epoch
        shard = self.live.get(key)
        match action:
            case Prepare():
                assert shard is None
                assert self.is_connected
                self.live[key] = LiveShard("preparing")
                self.epochs[key] = epoch
            case Start():
                assert self.phase(key) in (None, "prepared")
                self.assert_may_start(key, epoch)
                self.live[key] = (
                    replace(shard, phase="starting") if shard else LiveShard("starting")
                )
                self.epochs[key] = epoch
            case Revoke():
                assert shard.phase == "starting"
                assert not shard.is_revoked
                shard.is_revoked = True
            case Adopt():
                assert shard.phase in ("starting", "running")
                assert not shard.is_revoked
                assert epoch > self.epochs[key]
                self.epochs[key] = epoch
            case Stop():
                assert shard.phase in ("prepared", "running")
                shard.phase = "stopping"
            case Acknowledge(Outcome.RELEASED):
                if self.phase(key) in ("starting", "running", "stopping"):
                    assert self.epochs[key] > epoch  # a released epoch must not be running
                self.final_epochs[key] = max(epoch, self.final_epochs.get(key, -1))
            case Acknowledge(Outcome.FAILED):
                if self.phase(key) == "stopping":
                    # The stop hangs, so the assignment that waits for it is reported as failed.
                    # That assignment has a higher epoch, or the same one after a lost lease.
                    assert epoch >= self.epochs[key]
                    assert epoch > self.epochs[key] or shard.has_lost_lease
                self.final_epochs[key] = max(epoch, self.final_epochs.get(key, -1))

    def assert_may_start(self, key, epoch):
        assert self.is_connected
        assert not self.is_leaving
        assert epoch > self.final_epochs.get(key, -1)
        # The assignment must come from the lease's cluster. It must be no older than the lease, or
        # than the last renewal that listed the shard as overdue.
        cluster_id, oldest_revision = self.lease_cursor.cluster_id, self.lease_cursor.revision
        if key in self.overdue_at and self.overdue_at[key].cluster_id == cluster_id:
            oldest_revision = max(oldest_revision, self.overdue_at[key].revision)
        assert any(
            sent.entries.get(key) == to_run(epoch=epoch)
            and sent.cursor.cluster_id == cluster_id
            and sent.cursor.revision >= oldest_revision
            for sent in self.sent_sets
        )

    @rule(
        new_revisions=st.integers(0, 2),
        overdue=st.sets(st.sampled_from(KEYS), max_size=1),
        is_late=st.booleans(),
    )
    def renew_lease(self, new_revisions, overdue, is_late):
        self.revision += new_revisions
        if self.lease_cursor is None or self.lease_cursor.cluster_id != self.cursor.cluster_id:
            self.lease_cursor = self.cursor
        self.is_connected = not is_late
        # A key counts as overdue unless a set newer than this renewal has assigned it again.
        for key in self.reconciler.withheld(self.cursor, overdue):
            self.overdue_at[key] = self.cursor
        self.feed(Renewed(self.cursor, frozenset(overdue), is_late))
        # A shard that this renewal excludes must have begun to stop, if it was running.
        for key in overdue & self.overdue_at.keys():
            assert self.phase(key) != "running"

    @rule()
    def suspend_lease(self):
        self.is_connected = False
        self.feed(Suspended())

    @rule(is_closed=st.booleans())
    def lose_lease(self, is_closed):
        self.is_connected = False
        self.lease_cursor = None
        for shard in self.live.values():
            shard.has_lost_lease = True
            shard.is_of_closed_incarnation |= is_closed
        self.feed(Closed() if is_closed else Lost())
        self.overdue_at.clear()
        # Every running or prepared shard has begun to stop, and every unfinished start is revoked.
        for shard in self.live.values():
            assert shard.phase not in ("running", "prepared")
            assert shard.is_revoked or shard.phase != "starting"

    @rule()
    def replace_cluster(self):
        self.cluster_number += 1
        self.revision = 1
        self.highest_epoch += 1_000

    @rule(
        states=st.dictionaries(st.sampled_from(KEYS), st.sampled_from(DESIRED_STATES)),
        data=st.data(),
    )
    def send_new_set(self, states, data):
        self.revision += 1
        entries = {}
        for key, state in states.items():
            # A release keeps the shard's epoch. Other assignments may have a new one.
            if state != "release" and (key not in self.epochs or data.draw(st.booleans())):
                self.highest_epoch += 1
                entries[key] = Assignment(self.highest_epoch, state)
            else:
                entries[key] = Assignment(self.epochs.get(key, self.highest_epoch), state)
        new = AssignmentSet(self.cursor, entries)
        # The first set has no predecessor, so it gets an empty delta from its own cursor.
        previous = self.sent_sets[-1] if self.sent_sets else new
        changed = tuple(key for key in KEYS if previous.entries.get(key) != entries.get(key))
        self.sent_sets.append(new)
        self.feed(SetArrived(new), Delta(previous.cursor, changed))

    @precondition(lambda self: self.sent_sets)
    @rule(data=st.data())
    def repeat_old_set(self, data):
        """An earlier set arrives again, as a delayed response would."""
        self.feed(SetArrived(data.draw(st.sampled_from(self.sent_sets))))

    @precondition(lambda self: self.keys_in_callbacks())
    @rule(data=st.data(), fails=st.booleans())
    def end_any_callback(self, data, fails):
        self.end_callback(data.draw(st.sampled_from(self.keys_in_callbacks())), fails=fails)

    def end_callback(self, key, *, fails=False):
        shard = self.live[key]
        if fails or shard.phase == "stopping":
            del self.live[key]
        elif shard.phase == "preparing":
            shard.phase = "prepared"
        else:
            shard.phase, shard.has_started = "running", True
        self.feed(CallbackEnded(key, error="boom" if fails else None))

    @rule(seconds=st.floats(0.0, 5.0))
    def pass_time(self, seconds):
        self.now += seconds
        self.feed(TimePassed())

    @precondition(lambda self: len(self.sent_sets) > 8)  # late, as nothing starts afterwards
    @rule(stops_all=st.booleans())
    def begin_leaving(self, stops_all):
        self.is_leaving = True
        self.feed(Leaving(stops_all))

    @invariant()
    def reconciler_and_model_agree_on_what_is_live(self):
        assert self.reconciler.live_count == len(self.live)
        running, starting = {}, {}
        for key, shard in self.live.items():
            if shard.is_of_closed_incarnation:
                continue
            if shard.has_started:
                running[key] = self.epochs[key]
            elif shard.phase == "starting" and not shard.is_revoked:
                starting[key] = self.epochs[key]
        assert self.reconciler.running() == running
        assert self.reconciler.held() == running | starting
        # `last_held()` has the shards that ended with a lost lease.
        assert self.reconciler.last_held().keys().isdisjoint(self.reconciler.held())

    def teardown(self):
        """End each history with a stable lease: the executor must converge to its assignments.

        A new cluster assigns the shards, so that their epochs exceed all earlier ones.
        """
        if self.is_leaving:
            return
        self.replace_cluster()
        self.renew_lease(new_revisions=0, overdue=set(), is_late=False)
        self.revision += 1
        epochs = {"a": self.highest_epoch, "b": self.highest_epoch + 1}
        entries = {key: to_run(epoch=epoch) for key, epoch in epochs.items()}
        self.sent_sets.append(AssignmentSet(self.cursor, entries))
        self.feed(SetArrived(self.sent_sets[-1]))
        # Let every callback succeed and every retry delay pass.
        for _ in range(20):
            for key in self.keys_in_callbacks():
                self.end_callback(key)
            self.pass_time(seconds=60.0)
        assert self.reconciler.held() == epochs
        assert self.reconciler.live_count == len(epochs)


ReconcilerModel.TestCase.settings = settings(
    max_examples=150, stateful_step_count=40, deadline=None
)
TestReconciler = ReconcilerModel.TestCase

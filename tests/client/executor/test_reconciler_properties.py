"""`Reconciler`, the executor's pure state machine, is safe for any order of events.

Hypothesis generates lease changes, assignment sets and callback results. A model tracks each
shard's phase from the reconciler's actions alone, and asserts that every action is allowed in that
phase. A second reconciler also gets each set's delta, and must return the same actions.
`test_reconciler.py` explains the events and actions.

An *assignment set* maps each key to (epoch, desired state) at one cursor, and its *delta* names the
keys that changed since the previous set. A shard is *live* from its first callback until its stop
ends. It is *overdue* if its release is so late that renewals of the lease exclude it.
"""

from collections import Counter
from dataclasses import replace

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from shard_coordinator.executor.events import (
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
from shard_coordinator.executor.reconciler import Reconciler
from shard_coordinator.protocol import Cursor

KEYS = ("a", "b", "c")
DESIRED_STATES = ("run", "prepare", "release", "run")  # "run" twice, to favour it


class ReconcilerModel(RuleBasedStateMachine):
    """An independent model of the callbacks, driven by the reconciler's actions."""

    def __init__(self):
        super().__init__()
        self.reconciler = Reconciler(has_prepare=True)
        self.with_deltas = Reconciler(has_prepare=True)  # gets each new set with its delta
        self.now = 0.0
        self.revision = 1
        self.epoch = 10
        self.cluster_number = 1
        self.is_connected = False
        self.is_leaving = False
        self.lease_cursor: Cursor | None = None  # of the renewal that began the current lease
        self.sent_sets: list[AssignmentSet] = []
        self.phases: dict[str, str] = {}  # preparing, warm (prepared), starting, running, stopping
        self.epochs: dict[str, int] = {}
        self.started: set[str] = set()  # the start succeeded, and no stop has ended since
        self.of_closed_incarnation: set[str] = set()  # live shards whose incarnation has ended
        self.acked: dict[str, int] = {}  # highest epoch acknowledged as released or failed
        self.revoked: set[str] = set()  # starting, but without permission
        self.lost_lease: set[str] = set()  # live when the lease was lost
        self.overdue_at: dict[str, Cursor] = {}  # the last renewal that called the key overdue

    # Model

    def feed(self, event, delta=None):
        """Give both reconcilers the event, check each action against the model, and apply it."""
        actions = self.reconciler.step(event, self.now)
        delta_actions = self.with_deltas.step(
            replace(event, delta=delta) if delta else event, self.now
        )
        assert Counter(delta_actions) == Counter(actions)
        assert self.with_deltas.wake_at() == self.reconciler.wake_at()
        for action in actions:
            match action:
                case Prepare(key, epoch):
                    assert key not in self.phases
                    assert self.is_connected
                    self.phases[key], self.epochs[key] = "preparing", epoch
                case Start(key, epoch):
                    assert self.phases.get(key) in (None, "warm")
                    assert self.is_connected
                    assert not self.is_leaving
                    assert epoch > self.acked.get(key, -1)
                    # The set must be from the current cluster, and no older than the lease.
                    assert self.lease_cursor is not None
                    assert any(
                        known.entries.get(key) == (epoch, "run")
                        and known.cursor.cluster_id == self.lease_cursor.cluster_id
                        and known.cursor.revision >= self.lease_cursor.revision
                        and known.cursor.revision >= self.oldest_revision_to_start(key)
                        for known in self.sent_sets
                    )
                    self.phases[key], self.epochs[key] = "starting", epoch
                case Revoke(key, epoch):
                    assert self.phases[key] == "starting"
                    assert key not in self.revoked
                    self.revoked.add(key)
                case Adopt(key, epoch):
                    assert self.phases[key] in ("starting", "running")
                    assert key not in self.revoked
                    assert epoch > self.epochs[key]
                    self.epochs[key] = epoch
                case Stop(key, epoch):
                    assert self.phases[key] in ("warm", "running")
                    self.phases[key] = "stopping"
                case Acknowledge(Outcome.RELEASED, key, epoch):
                    # A released epoch must not be running.
                    is_running = self.phases.get(key) in ("starting", "running", "stopping")
                    assert not is_running or self.epochs[key] > epoch
                    self.acked[key] = max(epoch, self.acked.get(key, -1))
                case Acknowledge(Outcome.FAILED, key, epoch):
                    # A failed epoch is final: a late report can still cause a reassignment.
                    if self.phases.get(key) == "stopping":  # the previous stop hangs
                        assert epoch > self.epochs[key] or (
                            key in self.lost_lease and epoch == self.epochs[key]
                        )
                    self.acked[key] = max(epoch, self.acked.get(key, -1))
                case Acknowledge():
                    pass

    def oldest_revision_to_start(self, key):
        """A set that is older than the shard's last overdue notice must not start it."""
        listed = self.overdue_at.get(key)
        return (
            listed.revision if listed and listed.cluster_id == self.lease_cursor.cluster_id else 0
        )

    # Events

    @rule(
        new_revisions=st.integers(0, 2),
        overdue=st.sets(st.sampled_from(KEYS), max_size=1),
        is_late=st.booleans(),
    )
    def renewed(self, new_revisions, overdue, is_late):
        cursor = Cursor(f"c{self.cluster_number}", self.revision + new_revisions)
        self.revision += new_revisions
        if self.lease_cursor is None or self.lease_cursor.cluster_id != cursor.cluster_id:
            self.lease_cursor = cursor
        self.is_connected = not is_late
        self.overdue_at |= dict.fromkeys(self.reconciler.withheld(cursor, overdue), cursor)
        self.feed(Renewed(cursor, frozenset(overdue), is_late))
        # No shard that this renewal excludes is still running.
        assert not {k for k in overdue if k in self.overdue_at and self.phases.get(k) == "running"}

    @rule()
    def suspended(self):
        self.is_connected = False
        self.feed(Suspended())

    @rule(is_closed=st.booleans())
    def lost(self, is_closed):
        self.is_connected = False
        self.lease_cursor = None
        self.lost_lease |= set(self.phases)
        if is_closed:
            self.of_closed_incarnation |= set(self.phases)
        self.feed(Closed() if is_closed else Lost())
        self.overdue_at.clear()
        # Every unfinished start is revoked, and every running or prepared shard has begun to stop.
        assert not {k for k, s in self.phases.items() if s == "starting"} - self.revoked
        assert not [key for key, state in self.phases.items() if state in ("running", "warm")]

    @rule()
    def new_cluster(self):
        self.cluster_number += 1
        self.revision = 1
        self.epoch += 1_000

    @rule(
        entries=st.dictionaries(st.sampled_from(KEYS), st.sampled_from(DESIRED_STATES)),
        data=st.data(),
    )
    def new_set(self, entries, data):
        self.revision += 1
        created = {}
        for key, desired in entries.items():
            # A shard keeps its epoch, or at random gets a new one.
            known = self.epochs.get(key, 0)
            if desired != "release" and (known == 0 or data.draw(st.booleans())):
                self.epoch += 1
                known = self.epoch
            created[key] = (known or self.epoch, desired)
        assigned = AssignmentSet(Cursor(f"c{self.cluster_number}", self.revision), created)
        base = self.sent_sets[-1] if self.sent_sets else assigned
        changed = tuple(key for key in KEYS if base.entries.get(key) != created.get(key))
        self.sent_sets.append(assigned)
        self.feed(SetArrived(assigned), Delta(base.cursor, changed))

    @precondition(lambda self: self.sent_sets)
    @rule(data=st.data())
    def old_set(self, data):
        """An earlier set arrives again, as a delayed response would."""
        self.feed(SetArrived(data.draw(st.sampled_from(self.sent_sets))))

    @precondition(lambda self: any(s not in ("warm", "running") for s in self.phases.values()))
    @rule(data=st.data(), fails=st.booleans())
    def callback_ended(self, data, fails):
        busy = sorted(k for k, s in self.phases.items() if s not in ("warm", "running"))
        self.end_callback(data.draw(st.sampled_from(busy)), fails=fails)

    def end_callback(self, key, *, fails=False):
        match self.phases[key]:
            case "stopping":
                del self.phases[key]
                self.revoked.discard(key)
                self.started.discard(key)
                self.of_closed_incarnation.discard(key)
                self.lost_lease.discard(key)
            case "preparing" | "starting" if fails:
                del self.phases[key]
                self.revoked.discard(key)
                self.of_closed_incarnation.discard(key)
                self.lost_lease.discard(key)
            case "preparing":
                self.phases[key] = "warm"
            case "starting":
                self.phases[key] = "running"
                self.started.add(key)
        self.feed(CallbackEnded(key, "boom" if fails else None))

    @rule(seconds=st.floats(0.0, 5.0))
    def time_passed(self, seconds):
        self.now += seconds
        self.feed(TimePassed())

    @precondition(lambda self: len(self.sent_sets) > 8)  # late, as nothing starts afterwards
    @rule(stops_all=st.booleans())
    def leaving(self, stops_all):
        self.is_leaving = True
        self.feed(Leaving(stops_all))

    # Invariants

    @invariant()
    def reconciler_and_model_agree_on_what_is_live(self):
        assert self.reconciler.live_count == len(self.phases)
        # `running()` has the started shards, and `held()` adds the starts that may still act.
        running = {k: self.epochs[k] for k in self.started if k not in self.of_closed_incarnation}
        assert self.reconciler.running() == running
        starting = {
            k: self.epochs[k]
            for k, s in self.phases.items()
            if s == "starting" and k not in self.revoked | self.of_closed_incarnation
        }
        assert self.reconciler.held() == running | starting
        assert not self.reconciler.last_held().keys() & self.reconciler.held().keys()

    def teardown(self):
        """With a stable lease, the executor converges to exactly its assignments."""
        if self.is_leaving:
            return
        # A new cluster with higher epochs grants a lease and assigns two shards.
        self.cluster_number += 1
        self.revision = 1
        self.epoch += 1_000
        self.renewed(new_revisions=0, overdue=set(), is_late=False)
        wanted = {key: (self.epoch + at, "run") for at, key in enumerate(KEYS[:2])}
        assigned = AssignmentSet(Cursor(f"c{self.cluster_number}", 2), wanted)
        self.sent_sets.append(assigned)
        self.feed(SetArrived(assigned))
        # Let every callback succeed and every retry delay pass.
        for _ in range(20):
            for key in [k for k, s in self.phases.items() if s not in ("warm", "running")]:
                self.end_callback(key)
            self.now += 60.0
            self.feed(TimePassed())
        assert self.reconciler.held() == {key: epoch for key, (epoch, _) in wanted.items()}
        assert self.reconciler.live_count == len(wanted)


ReconcilerModel.TestCase.settings = settings(
    max_examples=150, stateful_step_count=40, deadline=None
)
TestReconciler = ReconcilerModel.TestCase

"""A leader's admission check under a steady flow of heartbeats."""

from contextlib import ExitStack

from coordinator.core.tracking.admission.executor_limit import Admission
from tests.core.builders import namespace_of, state_with
from tests.core.command_builders import NS
from tests.core.heartbeats import build_heartbeat


class SimulatedLeader:
    """The admission check of a leader with ten executors, which send five heartbeats per second."""

    def __init__(self):
        self.state = state_with(executors=10, shards=10)
        self.admission = Admission()
        self.expired = {}
        self.now = 0.0
        self.busy_s = 0.0

    def run_for(self, seconds, busy_share, heartbeats_per_s=5):
        """Let time pass, with the leader busy for the fraction `busy_share` of it."""
        # Time advances in half seconds, and a sample is due once per second.
        for _ in range(int(2 * seconds)):
            if self.admission.is_sample_due(self.now):
                self.admission.record_sample(self.state, self.expired, self.busy_s, self.now)
                self.admission.heartbeats += heartbeats_per_s
                self.busy_s += busy_share
            self.now += 0.5
        return self

    def refusal_of_join(self, name="new", **changes):
        """The refusal that this executor's join would get, or None if it is admitted."""
        heartbeat = build_heartbeat(name, **{"joining": True, **changes})
        return self.admission.refusal(self.state, namespace_of(self.state), heartbeat)

    def count_admitted(self):
        """Count how many executors may join at once, by keeping each admitted join pending."""
        count = 0
        with ExitStack() as stack:
            while self.refusal_of_join() is None:
                stack.enter_context(self.admission.committing(NS))
                count += 1
        return count

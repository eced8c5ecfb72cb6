"""A fleet in which a shard's load depends on where it runs, and on when it moved there."""

from collections import defaultdict
from math import exp, inf

from coordinator.core.model.policy import Policy
from coordinator.core.model.reports import ProcessSignals
from coordinator.core.model.types import NamespaceKind
from coordinator.core.queries.conditions.vanished import NOTICE_S
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok
from tests.core.controller_world import TICK_S, World

CAPACITY = 2.0


class Hosts(World):
    """Executors with twelve unequal shards each. A demand is a part of one executor's time.

    `cost` multiplies the loads on an executor. After a move, a shard needs `cold` times its demand
    in addition, which fades in about a minute. Each tick is a whole heartbeat interval.
    """

    steps_per_tick_max = 10_000

    def __init__(self, size=4, *, use=0.6, has_capacity=True, policy=None, zones=("",), age_s=600):
        super().__init__(
            executors=0, shards=12 * size, policy=policy or Policy(), kind=NamespaceKind.OPEN
        )
        self.demand = {str(key): (1 + key % 3) * use / 24 for key in range(12 * size)}
        self.cost, self.cold, self.used = defaultdict(lambda: 1.0), 0.0, defaultdict(float)
        self.full_s, self.notice_s, self.ever_vanished = 0.0, 0.0, set()
        self._has_capacity = has_capacity
        for number in range(size):
            self.start(f"e{number + 1}").zone = zones[number % len(zones)]
        self.play(age_s)
        self.full_s, self.changed_at = 0.0, self.now

    def start(self, name):
        executor = self.add_executor(name)
        executor.clock_rate, executor.runs_tasks = 1.001, True
        if self._has_capacity:
            executor.capacity = CAPACITY
            executor.report_process = lambda: ProcessSignals(
                busy_ratio=min(1.0, self.used[name]), move_pause_s=0.05
            )
        return executor

    def declare(self, demand):
        self.demand |= demand
        apply_ok(self.state, cmd.declare_shards(*demand))

    def scale(self, keys, factor):
        self.demand |= {key: factor * self.demand[key] for key in keys}

    def age_means(self):
        """Make the means as slow to change as after hours of reports."""
        loads = self.soft_state.loads
        loads.restore([(key, mean, 1.0) for key, mean in loads.means().items()], self.now)
        return self

    def demand_on(self, name):
        return sum(self.demand[key] for key in self.namespace.owned(name))

    @property
    def vanished(self):
        return self.soft_state.vanished.confirmed

    def play(self, seconds):
        interval_s = self.namespace.info.policy.heartbeat_interval_s
        samples = self.soft_state.samples  # they decide nothing, and are slow
        samples.sampled_at = samples.counted_at = samples.baseline_at = inf
        for _ in range(round(seconds / interval_s)):
            self._measure()
            self.now += interval_s - TICK_S
            self.tick()
            if self.namespace.in_flight:
                self.run_for(3 * TICK_S)
            self.full_s += interval_s * sum(used > 1.0 for used in self.used.values())
            self.ever_vanished |= self.vanished
            states = self.soft_state.vanished.executors.values()
            self.notice_s += interval_s * sum(self.now - one.since > NOTICE_S for one in states)
        return self

    def _measure(self):
        moved_at = {change.key: change.at for change in self.owner_changes}
        reported = {}
        for name, executor in self.executors.items():
            loads = {}
            for key in executor.running:
                cold = self.cold * exp((moved_at.get(key, -inf) - self.now) / 60)
                loads[key] = self.demand[key] * self.cost[name] * (1 + cold)
            self.used[name] = sum(loads.values())
            served = CAPACITY / max(1.0, self.used[name])
            reported |= {key: served * load for key, load in loads.items()}
        self.load_of = reported.get

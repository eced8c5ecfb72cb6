"""Worlds with frequent elections, or in a mass failure."""

from coordinator.core.controller.controller import Controller
from coordinator.core.model.policy import Policy
from coordinator.core.ownership.trackers.timers_across_elections import ClusterTimers
from tests.core.controller_world import World
from tests.core.simulated_executor import UNDECLARED_CAPACITY

SHORT_TERM_S = 7


class WorldWithElections(World):
    """A world that elects a new leader every `term_s`.

    `timers` records when the node first saw each change in the log, and outlives the leaders.
    """

    def __init__(self, *, term_s=SHORT_TERM_S, **world_options):
        super().__init__(**world_options)
        self.timers = ClusterTimers()
        self.term = 0
        self.term_s = term_s
        self.elect_leader()

    def elect_leader(self):
        self.term += 1
        self.timers.observe(self.state, self.term, self.now)
        self.controller = Controller(self.state, self.now, self.timers)
        self.elected_at = self.wake_at = self.now

    def tick(self):
        super().tick()
        self.timers.observe(self.state, self.term, self.now)
        if self.now >= self.elected_at + self.term_s:
            self.elect_leader()


HOLD_LIMIT_S = Policy().mass_failure_hold_s


def world_in_mass_failure(*, silent, capacity=UNDECLARED_CAPACITY, **policy_fields):
    """e1 to e6 each own two shards of load 1. The first `silent` are partitioned.

    The leader has just begun to hold their failover.
    """
    world = World(executors=6, shards=12, policy=Policy(**policy_fields))
    for executor in world.executors.values():
        executor.capacity = capacity
    world.run_until_settled()
    world.run_for(seconds=30)  # until the leader knows the loads
    for number in range(1, silent + 1):
        world.partition(f"e{number}")
    world.run_until(lambda w: w.namespace.info.mass_failure is not None, within_s=15)
    return world

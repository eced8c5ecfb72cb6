"""A controller whose next balancing pass is large enough to take several slices.

Tests use it to observe or interrupt a pass between two slices. A step's `wake_at` is when the
controller wants its next step, which is at once while a pass is unfinished.
"""

from itertools import cycle

from coordinator.core.controller.controller import Controller, Step
from coordinator.core.state.namespace import NamespaceState
from coordinator.core.tracking.intake import record_heartbeat
from coordinator.core.tracking.soft_state import SoftState
from tests.core import command_builders as cmd
from tests.core.builders import (
    assign_shards,
    balancer_policy,
    namespace_of,
    state_without_executors,
)
from tests.core.command_builders import AT_MS
from tests.core.heartbeats import NOW, build_heartbeat, reported_loads

PASS_AT = NOW + 20
"""When the pass is due. The leader's term begins at `NOW`, and `step` always runs at this time."""
SHARDS = 6_000
"""Enough shards for a pass of several slices, and few enough to create quickly."""


class LargeNamespace:
    """Executors with many reported shards. e1 has twice as many as each other one."""

    def __init__(self, *, executors: int = 3, shards: int = SHARDS) -> None:
        policy = balancer_policy(
            move_budget_ratio=1.0, max_in_flight=8, max_in_flight_per_executor=8
        )
        self.state = state_without_executors(shards=shards, policy=policy)
        names = [f"e{number}" for number in range(1, executors + 1)]
        for name in names:
            # Not `apply_ok`, whose check of every shard would be slow.
            self.state.apply(cmd.join(name))
        owners = cycle(["e1", *names])
        assign_shards(self.state, *((str(number), next(owners)) for number in range(shards)))
        self.controller = Controller(self.state, NOW)
        self.controller.step(self.state, NOW, AT_MS)  # the new leader's first step, without a pass
        self.step_count = 0
        """How often `step` was called."""
        # `tuning_from` is when the leader has seen enough load reports to balance on them.
        self.soft.balancer.next_pass_at = self.soft.balancer.tuning_from = PASS_AT
        self.record_heartbeats(PASS_AT - 2, sequence=1)

    @property
    def namespace(self) -> NamespaceState:
        return namespace_of(self.state)

    @property
    def soft(self) -> SoftState:
        return self.controller.soft_state(self.namespace, NOW)

    def record_heartbeats(self, now: float, sequence: int) -> None:
        """Let every executor report its shards, with loads from 1 to 7."""
        for name in self.namespace.executors:
            shards = reported_loads({key: 1.0 + int(key) % 7 for key in self.namespace.owned(name)})
            heartbeat = build_heartbeat(name, sequence, shards=shards, received_at=now, at_ms=AT_MS)
            assert record_heartbeat(self.namespace, self.soft, heartbeat)

    def step(self) -> Step:
        self.step_count += 1
        return self.controller.step(self.state, PASS_AT, AT_MS)

    def finish_pass(self) -> Step:
        """Step until there are commands or the pass ends, and return the last step."""
        for _ in range(1000):
            step = self.step()
            if step.commands or step.wake_at > PASS_AT:
                return step
        raise AssertionError("the pass never ends")

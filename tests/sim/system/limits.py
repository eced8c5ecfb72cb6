"""The system simulation with pools and ceilings that change during faults (`--scope limits`).

No assignment may break a limit. After the faults, a shard may lack an owner or stay in the wrong
place only if no eligible executor has room for it.

`check_limits_on_commit` checks the first rule at every assignment. `find_needless_wait` checks the
second, and describes a shard that waits although an executor has room. In a pool, `when_empty` says
whether its shards wait or run anywhere while it has no executor.
"""

import random
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, field, replace
from math import ceil

from coordinator.core.model.shard import Shard
from coordinator.core.placement.backoffs import backed_off
from tests.core.limit_checks import check_limits_on_commit, find_needless_wait
from tests.sim.system import rules
from tests.sim.system.config import BOOT_S, SimConfig, draw_config
from tests.sim.system.convergence import ConvergenceChecker
from tests.sim.system.programs import NAMESPACE
from tests.sim.system.system import Outcome, Scenario


@dataclass(frozen=True)
class LimitedConfig(SimConfig):
    """A configuration whose policy includes placement limits."""

    limits: dict[str, object] = field(default_factory=dict)

    @property
    def policy(self) -> dict[str, object]:
        return super().policy | self.limits


def draw_limits(rng: random.Random, config: SimConfig) -> dict[str, object]:
    """Draw policy fields that range from too tight for the shards to generous."""
    # A pool selects shards by key or prefix, and its executors by zone or label.
    pools = [
        {"name": "eu", "prefixes": ["1"], "keys": ["2", "5"], "zones": ["eu"]},
        {"name": "big", "keys": ["0", "10"], "labels": {"size": "big"}},
        {"name": "default"},
    ]
    even_share = ceil(config.shards / config.executors)
    return {
        "pools": [
            pool | {"when_empty": rng.choice(["wait", "anywhere"])}
            for pool in rng.sample(pools, rng.randint(1, 3))
        ],
        "max_shards_per_executor": even_share + rng.choice([0, 1, 3]),
        "max_memory_per_executor": even_share * rng.choice([30, 50, 100]),
        "default_shard_memory": rng.choice([1, 20]),
    }


class LimitedConvergenceChecker(ConvergenceChecker):
    """Lets shards stay unassigned, but only while a limit requires it."""

    def may_stay_unassigned(self, shard: Shard) -> bool:
        return shard.fate is None  # neither parked nor retired

    def unmet_condition(self) -> str | None:
        # The base class accepts any unassigned shard here, so check that none of them could run.
        if unmet := super().unmet_condition():
            return unmet
        leader, namespace = self.leader(), self.namespace()
        now = next(host.machine.monotonic() for host in self._nodes.values() if host.node is leader)
        soft_state = leader.leader.current().soft_state(namespace, now)
        # A backed-off executor gets no shards, even if it has room.
        return find_needless_wait(namespace, backed_off(namespace, soft_state, now))


class LimitedScenario(Scenario):
    """A system simulation with pools and ceilings."""

    def __init__(self, seed: int, only: Collection[int] | None = None) -> None:
        rng = random.Random(f"limits {seed}")
        config = replace(draw_config(seed), idle_ttl_s=None)  # always a fixed namespace
        super().__init__(
            seed, only, LimitedConfig(**asdict(config), limits=draw_limits(rng, config))
        )
        self.convergence = LimitedConvergenceChecker(
            self.nodes, self.executors, self.routers, self.operator, self.checker
        )
        # Each shard reports a memory size, and some executors set ceilings of their own.
        memory = {key: rng.choice([5, 10, 20, 50]) for key in self.keys}
        for program in self.executors.values():
            program.memory = memory
            program.options = {
                "zone": rng.choice(["eu", "us", "us"]),
                "labels": {"size": rng.choice(["big", "small", "small", "small"])},
                "max_shards": rng.choice([None, None, 2]),
                "max_memory": rng.choice([None, None, 60]),
            }
        for _ in range(2):  # the operator replaces the limits twice during the faults
            at_s = BOOT_S + rng.uniform(0.0, 0.75 * config.faults_s)
            self.world.call_at(at_s, self._change_limits, draw_limits(rng, config))

    def _change_limits(self, limits: dict[str, object]) -> None:
        self.operator.submit(lambda operator: operator.change_policy(NAMESPACE, limits))


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed without the named safety rules, and with the faults numbered in `only`.

    If `only` is None, all the faults that the seed draws are injected.
    """
    with rules.disabled(without):
        scenario = LimitedScenario(seed, only)
        with check_limits_on_commit(scenario.checker.fail):
            return scenario.run()

"""The simulation that `python -m tests.sim --scope wakes` runs: shards end while work is left.

Owners save work in a ledger, which stands for the program's database, and only a running shard does
it. Lookups of each key end early, so that none starts a key that the coordinator has forgotten.
After the faults, all the work must get done.

In even seeds, the work is due later and the executors have `wake_in`, so no wake may be lost. In
odd seeds it is due at once and they have none, so no idle end may strand it.

Seeds with wakes also have these:

- Each release of the program gives its times in another form, and `roll_back` deploys one without
  wakes for a while. That accepts no work. A crash before a key's first sleep leaves it no wake to
  repeat, so its work is written off if such a release starts it next.
- `step_clock` sets a node's clock ahead, and later back.
- Limits on the shards of the namespace or of each executor, or on the sleeping keys.

A deletion cancels a wake, and the wakes are lost with the nodes' state. Scripts have neither.
"""

import asyncio
import contextlib
import random
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final
from unittest.mock import patch

from coordinator.api.handlers import heartbeat_response
from coordinator.core.model import wake_transitions
from coordinator.core.model.wakes import ASLEEP_MAX
from coordinator.core.rules import wakes as wake_rules
from shard_coordinator import Executor, LeaseLost, Misdirected, Router, Shard, ShardCoordinatorError
from shard_coordinator.executor.session import retirement
from tests.sim.faults import Event
from tests.sim.system import rules
from tests.sim.system.config import BOOT_S, IDLE_TTLS_S, SimConfig, draw_config
from tests.sim.system.lookups import DECLARED_KEY, LookupWorkload
from tests.sim.system.loop import Process
from tests.sim.system.programs import NAMESPACE, ExecutorProgram
from tests.sim.system.script import STATE_LOSING_FAULTS
from tests.sim.system.system import Outcome, Scenario

LATER_S: Final = 8.0
"""The longest time from a request until its work is due."""
STEP_S: Final = 0.2
"""How long one piece of work takes, and how often a shard looks for one."""
RELEASE_WAIT_S: Final = 0.3
"""A shard that was reported as idle takes requests again after this, within a short fault."""
FIRST_REPEAT_MS: Final = 500
"""So that a run has several repeats of a wake without an answer."""
FIRST_ADDED_LINE: Final = 900
CLOCK_LEADS_S: Final = (3.0, 90.0, 86_400.0)
FORMS: Final = (
    lambda in_s, _unix_s: in_s,
    lambda in_s, _unix_s: timedelta(seconds=in_s),
    lambda in_s, unix_s: unix_s + in_s,
    lambda in_s, unix_s: datetime.fromtimestamp(unix_s + in_s, UTC),
)


@dataclass(frozen=True)
class WakeConfig(SimConfig):
    """A configuration with limits on the number of shards."""

    max_shards: int = 1000
    places: int | None = None
    """Of each executor."""
    asleep_max: int = ASLEEP_MAX

    @property
    def policy(self) -> dict[str, object]:
        return super().policy | {"max_shards": self.max_shards}

    @property
    def convergence_timeout_s(self) -> float:
        """With few places, keys take turns, and each may wait for its work and its idle timeout."""
        has_few_places = self.places or self.max_shards < self.shards
        turns = self.shards / 2 if has_few_places else 1
        return super().convergence_timeout_s + turns * (LATER_S + self.idle_ttl_s)


def draw_limit(rng: random.Random, config: SimConfig) -> dict[str, int]:
    """Draw at most one limit, which is too low for all keys."""
    half = max(4, config.shards // 2)
    places = -(-half // config.executors)
    return rng.choice([{}, {}, {"max_shards": half}, {"places": places}, {"asleep_max": 2}])


class EarlyLookups(LookupWorkload):
    """Looks up each key until a random time during the faults."""

    faults_s: float

    async def visit(self, router: Router, key: str, rng: random.Random) -> None:
        ends_at_s = BOOT_S + rng.uniform(0.0, self.faults_s)
        while self.world.now < ends_at_s:
            with contextlib.suppress(ShardCoordinatorError):
                await router.lookup(key, timeout_s=2.0)
            await asyncio.sleep(rng.uniform(0.0, 2.0))
        while not self.have_faults_ended():  # noqa: ASYNC110 - the declaration follows the faults
            await asyncio.sleep(0.5)


class WakingProgram(ExecutorProgram):
    """An executor that tells the kit when a shard's next work is due."""

    scenario: WakeScenario
    rolled_back_until_s = 0.0

    def _create_executor(self, process: Process, **options: Any) -> Executor:
        executor = super()._create_executor(process, **options)
        if self.world.now < self.rolled_back_until_s:
            self.scenario.rolled_back.add(process)
            ask_to_leave = partial(process.receive, self._ask_to_leave, process, None)
            self.world.call_at(self.rolled_back_until_s, ask_to_leave)
        elif self.scenario.has_wakes:
            executor.wake_in(partial(self._wake_in, FORMS[self.boot_count % len(FORMS)]))
        return executor

    def _wake_in(self, form: Any, shard: Shard) -> object:
        in_s = self.scenario.next_work_in_s(shard)
        return None if in_s is None else form(in_s, self.machine.wall_ms() / 1000)

    async def _start(self, process: Process, shard: Shard, rng: random.Random) -> None:
        if process in self.scenario.rolled_back:
            self.scenario.note_start_without_wakes(shard)
        await super()._start(process, shard, rng)

    async def _stop(self, process: Process, shard: Shard, rng: random.Random) -> None:
        # A task that is left running would make the stop unclean, and the shard would never sleep.
        if (task := self.scenario.tasks.pop(shard, None)) is not None:
            task.cancel()
            await asyncio.wait([task])
        await super()._stop(process, shard, rng)


class WakeScenario(Scenario):
    """The system scenario in an open namespace, with a ledger of the accepted work."""

    def __init__(
        self, seed: int, only: Collection[int] | None = None, config: SimConfig | None = None
    ) -> None:
        self.has_wakes = seed % 2 == 0
        self.pending: dict[str, list[float]] = defaultdict(list)
        """By key, the times at which its work is due."""
        self.done = 0
        self.tasks: dict[Shard, asyncio.Task[None]] = {}
        idle_ttl_s = IDLE_TTLS_S[seed % len(IDLE_TTLS_S)]
        self.rolled_back: set[Process] = set()
        self._without_wakes: set[Shard] = set()
        rng = random.Random(f"wakes {seed}")
        limit = draw_limit(rng, draw_config(seed)) if self.has_wakes and config is None else {}
        config = replace(config or draw_config(seed), idle_ttl_s=idle_ttl_s)
        super().__init__(seed, only, WakeConfig(**asdict(config), **limit))
        omitted = ("retire", *STATE_LOSING_FAULTS)
        self.script = [event for event in self.script if event.kind not in omitted]
        added = self._draw_lines(rng) if self.has_wakes else []
        self.script += [event for event in added if only is None or event.number in only]
        self.script.sort(key=lambda event: event.at_s)

    def _draw_lines(self, rng: random.Random) -> list[Event]:
        """Draw rollbacks and clock steps, which are over when the faults end."""
        lines: list[Event] = []
        for kind, machines in (("roll_back", self.executors), ("step_clock", self.nodes)):
            for _ in range(rng.randint(0, 2)):
                at_s, until_s = sorted(BOOT_S + rng.uniform(0, self.config.faults_s) for _ in "ab")
                names = tuple(rng.sample(sorted(machines), rng.randint(1, len(machines))))
                number = FIRST_ADDED_LINE + len(lines)
                lines.append(Event(number, at_s, kind, names, until_s - at_s, rng.random()))
        return lines

    def _inject(self, event: Event) -> None:
        until_s = event.at_s + event.span_s
        if event.kind == "roll_back":
            self.checker.log(str(event))
            for program in map(self.executors.get, event.names):
                program.rolled_back_until_s = until_s
                program.leave()
        elif event.kind == "step_clock":
            self.checker.log(str(event))
            lead_s = CLOCK_LEADS_S[int(event.fraction * len(CLOCK_LEADS_S))]
            self._step_clocks(event.names, lead_s)
            self.world.call_at(until_s, self._step_clocks, event.names, -lead_s)
        else:
            super()._inject(event)

    def _step_clocks(self, names: Sequence[str], step_s: float) -> None:
        for name in names:
            self.nodes[name].machine.wall_error_s += step_s

    def note_start_without_wakes(self, shard: Shard) -> None:
        """Write off the work of a key that has no wake because its last owner has failed."""
        self._without_wakes.add(shard)
        nodes = [host.node for host in self.nodes.values() if host.node]
        latest = max(nodes, key=lambda node: node.consensus.status().applied_index, default=None)
        namespace = latest and latest.store.state.namespaces.get(NAMESPACE)
        has_wake = namespace is not None and shard.key in namespace.wakes.by_key
        if not (has_wake or shard.last_stop_was_clean):
            self.pending[shard.key].clear()

    def _make_executors(self) -> dict[str, ExecutorProgram]:
        programs = {}
        for name, plain in super()._make_executors().items():
            programs[name] = WakingProgram(self.context, plain.machine, name, plain._shard_loads)
            programs[name].scenario = self
            programs[name].options = {"max_shards": self.config.places}
        return programs

    def _add_lookups(self, workload: type[LookupWorkload] = EarlyLookups) -> None:
        super()._add_lookups(workload)
        self.convergence.lookups.faults_s = self.config.faults_s
        for program in self.executors.values():
            program.work = self._serve

    def next_work_in_s(self, shard: Shard) -> float | None:
        times_s = self.pending[shard.key]
        return min(times_s) - self.world.now if times_s else None

    async def _serve(self, shard: Shard, rng: random.Random) -> None:
        """Do the due work, and take requests so rarely that the shard often ends between two."""
        request_ratio = STEP_S / (2.5 * self.config.idle_ttl_s)
        self.tasks[shard] = asyncio.current_task()
        is_request = True  # the caller that has started the shard brings work
        while shard.key != DECLARED_KEY and _runs(shard):
            is_request |= rng.random() < request_ratio  # a refused one is repeated
            is_request &= not (self.operator.has_reverted_actions or shard in self._without_wakes)
            if is_request or self._is_due(shard):
                with contextlib.suppress(Misdirected, LeaseLost), shard.in_use():
                    if is_request and shard.may_act():
                        self._accept(shard, rng)
                        is_request = False
                    await self._do_due_work(shard)
            await asyncio.sleep(STEP_S)

    def _accept(self, shard: Shard, rng: random.Random) -> None:
        delays_s = [rng.uniform(0.0, LATER_S)] if self.has_wakes else [0.0] * rng.randint(1, 12)
        self.checker.log(f"{shard.key} accepts work that is due in {delays_s}")
        self.pending[shard.key] += [self.world.now + delay_s for delay_s in delays_s]

    def _is_due(self, shard: Shard) -> bool:
        return (in_s := self.next_work_in_s(shard)) is not None and in_s <= 0

    async def _do_due_work(self, shard: Shard) -> None:
        while self._is_due(shard) and _runs(shard):
            await asyncio.sleep(STEP_S)
            if self._is_due(shard) and shard.may_act():
                self.pending[shard.key].remove(min(self.pending[shard.key]))
                self.done += 1

    def _unmet_condition(self) -> str | None:
        keys = sorted(key for key, times_s in self.pending.items() if times_s)
        if keys and not self.replicas.has_lost_state:  # as when nodes restart empty in a row
            return super()._unmet_condition() or f"the work of {keys} is never done"
        return super()._unmet_condition()

    def run(self) -> Outcome:
        with (
            patch.object(retirement, "RELEASE_WAIT_S", RELEASE_WAIT_S),
            patch.object(wake_transitions, "FIRST_REPEAT_MS", FIRST_REPEAT_MS),
            patch.object(wake_rules, "ASLEEP_MAX", self.config.asleep_max),
            patch.object(heartbeat_response, "ASLEEP_MAX", self.config.asleep_max),
        ):
            return super().run()


def _runs(shard: Shard) -> bool:
    """Whether its stop has not begun. Unlike `may_act`, this outlasts a lapse of the lease."""
    return shard._state.is_granted


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named safety rules disabled."""
    with rules.disabled(without):
        return WakeScenario(seed, only).run()

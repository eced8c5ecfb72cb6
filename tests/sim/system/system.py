"""One seed of the system simulation: nodes, executors, routers and an operator under faults.

A seed determines the configuration and a *script*, a numbered list of faults and operator actions.
After the faults, every shard must be owned and running within a time limit, no handoff may remain
open, and nodes and routers must agree with the executors. The operator only reverts its own
actions, and repairs nothing.

`Scenario` wires the parts together on one virtual clock, `world`. `OwnershipChecker` looks for
concurrent owners, `CounterChecker` for shard state that a stop failed to save, `JobChecker` for
interrupted jobs, and `ReplicaChecker` for diverged nodes and stale reads. All violations end up in
`checker.violation`.

A machine's name shows what it runs: n1 a node, e1 an executor, r1 a router, o1 the operator, l1 the
linearizable reader, and v1 the lookups of an open namespace.
"""

import asyncio
import contextlib
import logging
import random
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from coordinator.core.failures.health import parks
from coordinator.node import Node
from shard_coordinator.network.transport import Response
from tests.sim.disk import SimDisk
from tests.sim.faults import Event
from tests.sim.system import rules
from tests.sim.system.actions import OperatorActions
from tests.sim.system.config import BOOT_S, SimConfig, draw_config, namespace_toml
from tests.sim.system.convergence import ConvergenceChecker
from tests.sim.system.counters import CounterChecker
from tests.sim.system.injector import FaultTargets, Injector
from tests.sim.system.jobs import JobChecker
from tests.sim.system.lookups import LookupWorkload, serve_request
from tests.sim.system.loop import Machine
from tests.sim.system.network import SimNetwork
from tests.sim.system.nodes import (
    API_PORT,
    NodeHost,
    SimPort,
    build_consensus_class,
    build_node_settings,
)
from tests.sim.system.ownership import OwnershipChecker
from tests.sim.system.programs import (
    ExecutorProgram,
    OperatorProgram,
    Program,
    RouterProgram,
    SharedContext,
)
from tests.sim.system.reader import LinearizableReader
from tests.sim.system.replicas import ReplicaChecker
from tests.sim.system.script import EPOCHS_NEED_SURVIVORS, STATE_LOSING_FAULTS, draw_script
from tests.sim.world import World

CHECK_INTERVAL_S: Final = 0.1
"""The interval between convergence checks."""
EXPECTED_ERRORS: Final = ("callback_failed", "failed to load full dump")
"""Harmless log messages: scripted callback failures, and one that our Raft patches provoke."""
PARK_DELAYS: Final = {
    "WAIT_MIN_S": 2,
    "CRASH_WAIT_FIRST_S": 2,
    "CRASH_WAIT_MAX_S": 64,
    "COMMAND_TIMEOUT_S": 2,
}
"""Shorter delays before the leader retries a shard that it parked, so that a run has retries."""
STABLE_LEASES: Final = 1.5
"""How long the system must stay converged, as a multiple of the lease."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one seed."""

    seed: int
    violation: str | None
    """The violation, or None if every invariant held."""
    crashes: int
    partitions: int
    moves: int
    """How often a shard started on another executor than before."""
    starts: int
    """The calls of `on_start`."""
    clean_starts: int
    """Those that were told of a clean stop."""
    actions: int
    """The operator's actions."""
    responses: int
    """The HTTP responses that clients received."""
    reads: int
    """The linearizable lookups that were checked."""
    comparisons: int
    """How often two replicas were compared at one index."""
    saves: int
    """The stops that saved their counter in time."""
    awaited_jobs: int
    """The jobs that finished while a move waited for them."""
    terms: int
    """The highest Raft term at the end."""
    member_changes: int
    settled_s: float
    """How long convergence took."""
    digest: str
    """A hash of the whole history."""


class Scenario:
    """A run of one seed, with its whole script or only selected lines."""

    def __init__(
        self, seed: int, only: Collection[int] | None = None, config: SimConfig | None = None
    ) -> None:
        self.seed = seed
        self.config = config = config or draw_config(seed)
        self.world = World(f"system {seed}")
        self.network = SimNetwork(self.world, config.delay_s)
        self.checker = OwnershipChecker(self.world)
        self.responses = 0
        self.settled_s = 0.0
        self._folder = tempfile.TemporaryDirectory(prefix="sim-")
        self.keys = [str(number) for number in range(config.shards)]
        addresses = [f"127.0.0.{number}" for number in range(1, config.nodes + 1)]
        self.nodes = self._make_nodes(
            [f"n{number + 1}" for number in range(config.nodes)], addresses
        )
        self.counters = CounterChecker(self.world, config.release_timeout_leases * config.lease_s)
        self.jobs = JobChecker(self.checker, config.finish_timeout_s)
        self.context = SharedContext(
            network=self.network,
            checker=self.checker,
            endpoints=[f"http://{address}:{API_PORT}" for address in addresses],
            seed=f"system {seed}",
            stray_ratio=config.stray_ratio,
            on_response=self._on_response,
            has_warmup=config.has_warmup,
            leave_timeout_s=2 * config.lease_s,
            counters=self.counters,
            jobs=self.jobs,
            save_s=config.save_leases * config.lease_s,
            concurrent_callbacks=config.concurrent_callbacks,
            lock_dir=Path(self._folder.name) if config.has_locks else None,
            watches_siblings=config.has_locks and config.watches_siblings,
            addresses={f"e{n}": f"shared:{n}" for n in (1, 2, 3) if config.shares_machine},
        )
        self.executors = self._make_executors()
        self.routers = {
            name: RouterProgram(self.context, self._make_machine(name), name)
            for name in ("r1", "r2")
        }
        self.operator = OperatorProgram(self.context, self._make_machine("o1"), "o1")
        self.actions = OperatorActions(
            self.keys, config, self.operator.machine, Path(self._folder.name)
        )
        self.replicas = ReplicaChecker(self.keys, self.checker.fail)
        for host in self.nodes.values():
            host.on_applied = self.replicas.record
        self.injector = Injector(
            FaultTargets(
                world=self.world,
                network=self.network,
                nodes=self.nodes,
                executors=self.executors,
                routers=dict(self.routers),
                operator=self.operator,
                actions=self.actions,
                replicas=self.replicas,
                lease_s=config.lease_s,
                interrupted_operation=config.interrupted_operation,
            )
        )
        self.convergence = ConvergenceChecker(
            self.nodes, self.executors, self.routers, self.operator, self.checker
        )
        self._clients: list[Program] = [*self.routers.values(), self.operator]
        if config.has_reads:
            self._clients.append(
                LinearizableReader(self.context, self._make_machine("l1"), self.keys, self.replicas)
            )
        if config.is_open:
            self._add_lookups()
        drawn = draw_script(seed, config, list(self.nodes), list(self.executors))
        self.script: list[Event] = [
            event for event in drawn if only is None or event.number in only
        ]
        # After old journals or clocks set back, epochs keep rising only if an executor survives to
        # report the highest one. Scripts with such faults therefore skip the epoch checks.
        self.checker.epochs_may_drop = any(
            event.kind in EPOCHS_NEED_SURVIVORS for event in self.script
        )

    def _make_machine(self, name: str) -> Machine:
        """Create a machine whose clock has a random offset and drift, usually the maximum drift."""
        rng, skew = self.world.rng, self.config.skew
        rate = 1.0 + rng.choice([-1.0, 1.0, rng.uniform(-1.0, 1.0)]) * skew
        return Machine(
            self.world,
            name,
            rate,
            offset_s=rng.uniform(0.0, 1e5),
            wall_error_s=rng.uniform(-0.5, 0.5),
        )

    def _make_nodes(self, names: list[str], addresses: list[str]) -> dict[str, NodeHost]:
        config = self.config

        def build_node_class(disk: SimDisk | None) -> type[Node]:
            class SimulatedNode(Node):
                port_type = SimPort
                consensus_type = build_consensus_class(
                    disk, config.compaction_entries, config.batch_entries, config.chunk_bytes
                )

            return SimulatedNode

        settings = build_node_settings(names, addresses, namespace_toml(config))
        hosts = {}
        for name, address, node_settings in zip(names, addresses, settings, strict=True):
            machine = self._make_machine(name)
            self.network.hosts[address] = machine
            hosts[name] = NodeHost(
                self.world,
                self.network,
                machine,
                node_settings,
                seed=f"system {self.seed}",
                disk=SimDisk(name) if config.has_disks else None,
                build_node_class=build_node_class,
                fail=self.checker.fail,
            )
        if config.has_disks:  # only nodes with disks can be added later
            for spare in names[len(names) - config.spares :]:
                hosts[spare].is_member = False
        return hosts

    def _make_executors(self) -> dict[str, ExecutorProgram]:
        rng = random.Random(f"loads {self.seed}")
        loads = {key: rng.choice([0.05, 0.1, 0.2, 0.4]) for key in self.keys}
        names = [f"e{number + 1}" for number in range(self.config.executors)]
        return {
            name: ExecutorProgram(self.context, self._make_machine(name), name, loads)
            for name in names
        }

    def _add_lookups(self, workload: type[LookupWorkload] = LookupWorkload) -> None:
        lookups = workload(
            self.context,
            self._make_machine("v1"),
            self.keys,
            have_faults_ended=lambda: self.operator.has_reverted_actions,
        )
        self.convergence.lookups = lookups
        self._clients.append(lookups)
        for program in self.executors.values():
            program.work = serve_request  # runs as a task once a shard has started

    def _on_response(self, description: str, response: Response) -> None:
        self.responses += 1
        if response.status == 500:
            self.checker.fail(f"{description} got status 500: {response.body[:200]!r}")

    # The run.

    def run(self) -> Outcome:
        """Run the faults and wait for convergence, stopping at the first violation."""
        try:
            with (
                _intercept_logged_errors(self._record_error),
                patch.dict(vars(parks), PARK_DELAYS),
            ):
                self._run()
            # Taken before the clean-up, which also runs the pending callbacks of killed processes.
            return self._outcome()
        finally:
            self._clean_up()

    def _outcome(self) -> Outcome:
        injector = self.injector
        return Outcome(
            seed=self.seed,
            violation=self.checker.violation,
            crashes=injector.crashes,
            partitions=injector.partitions,
            moves=self.checker.moves,
            starts=self.checker.starts,
            actions=self.operator.action_count,
            responses=self.responses,
            reads=self.replicas.reads,
            comparisons=self.replicas.comparisons,
            clean_starts=self.checker.clean_starts,
            saves=self.counters.saves,
            awaited_jobs=self.jobs.awaited,
            terms=self.convergence.highest_term(),
            member_changes=injector.member_changes.finished,
            settled_s=round(self.settled_s, 3),
            digest=self.checker.digest,
        )

    def _has_violation(self) -> bool:
        return self.checker.violation is not None

    def _run(self) -> None:
        world = self.world
        # If the entry that lengthened the lease were lost, a recovery would wait only for the
        # shorter lease. That is a documented limit, so scripts that lose state avoid it.
        self.actions.may_lengthen_lease = not any(
            event.kind in STATE_LOSING_FAULTS for event in self.script
        )
        for host in self.nodes.values():
            world.call_at(world.rng.uniform(0.0, 0.5), host.boot)
        for program in (*self.executors.values(), *self._clients):
            world.call_at(world.rng.uniform(0.2, BOOT_S), program.ensure_running)
        for event in self.script:
            world.call_at(event.at_s, self._inject, event)
        world.run_until(BOOT_S + self.config.faults_s, stop_when=self._has_violation)
        if self._has_violation():
            return
        self.injector.end()
        self.jobs.is_submitting = False
        self.operator.revert_actions(self.actions.revert_steps(list(self.executors)))
        self._run_until_converged()
        if not self._has_violation():
            self._check_final_state()

    def _check_final_state(self) -> None:
        self.convergence.check_final_state(event.kind for event in self.script)
        # After a loss of state, the event log may lack reports that were made.
        events = None if self.replicas.has_lost_state else list(self.convergence.namespace().events)
        violation = self.counters.first_violation(events)
        if violation is not None:
            self.checker.fail(violation)

    def _record_error(self, text: str, error: BaseException | None) -> None:
        """Treat a logged exception as a failure, even if the code recovers from it."""
        self.counters.record_error(asyncio.get_running_loop(), text)
        if error is not None and not text.startswith(EXPECTED_ERRORS):
            self.checker.fail(f"{text}: {error!r}")
        elif text.startswith("state_diverged"):  # the nodes' own comparison
            self.checker.fail(text)

    def _run_until_converged(self) -> None:
        """Run until the system converges and stays converged. Fail if that takes too long."""
        world = self.world
        faults_ended_s = world.now
        # If callbacks can queue behind a hung one, the faults last until that one returns.
        if self.config.concurrent_callbacks < self.config.shards:
            faults_ended_s = max(
                faults_ended_s, *(executor.hangs_until_s for executor in self.executors.values())
            )
        stable_for_s = STABLE_LEASES * self.config.lease_s
        settled_at_s: float | None = None
        while not self._has_violation():
            if (unmet := self._unmet_condition()) is not None:
                settled_at_s = None
                if world.now > faults_ended_s + self.config.convergence_timeout_s:
                    self.checker.fail(
                        f"not settled after {self.config.convergence_timeout_s:.1f} s: {unmet}"
                    )
            elif settled_at_s is None:
                settled_at_s = world.now
            elif world.now >= settled_at_s + stable_for_s:
                self.settled_s = max(0.0, settled_at_s - faults_ended_s)
                return
            world.run_for(CHECK_INTERVAL_S, stop_when=self._has_violation)

    def _unmet_condition(self) -> str | None:
        if self.injector.member_changes.started > self.injector.member_changes.finished:
            return "a membership change is not finished"
        return self.convergence.unmet_condition()

    def _inject(self, event: Event) -> None:
        self.checker.log(str(event))
        self.injector.inject(event)

    def _clean_up(self) -> None:
        for process in self.context.processes:
            process.loop.close_all()
        for host in self.nodes.values():
            host.clean_up()
        self._folder.cleanup()


@contextlib.contextmanager
def _intercept_logged_errors(record: Callable[[str, BaseException | None], None]) -> Iterator[None]:
    """Intercept error records. A handler would get none, because long runs disable logging."""

    def error(_: logging.Logger, msg: object, *args: object, **options: Any) -> None:
        # The kit restarts a failed task, which would hide a fault of the kit itself.
        cause = options.get("exc_info") if str(msg).startswith("shard_body_failed") else None
        record(str(msg) % args, None if "injected" in str(cause) else cause)

    def exception(_: logging.Logger, msg: object, *args: object, **__: Any) -> None:
        record(str(msg) % args, sys.exc_info()[1] or RuntimeError())

    with patch.multiple(logging.Logger, error=error, exception=exception):
        yield


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed without the named safety rules. `only` selects lines of its script."""
    with rules.disabled(without):
        return Scenario(seed, only).run()

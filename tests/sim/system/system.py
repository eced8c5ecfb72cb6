"""One seed of the system simulation: nodes, executors, routers and an operator under faults.

After the faults, every shard must be owned and running within a time limit, no handoff may remain
open, and nodes and routers must agree with the executors. The operator only reverts its own
actions, and repairs nothing.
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

from coordinator.core.tracking.failures.parks import FIRST_DELAY_S
from coordinator.node import Node
from shard_coordinator.transport import Response
from tests.sim.disk import SimDisk
from tests.sim.faults import Event
from tests.sim.system import rules
from tests.sim.system.calm import Calm
from tests.sim.system.counters import Counters
from tests.sim.system.injector import Cast, Injector
from tests.sim.system.loop import Machine
from tests.sim.system.mix import BOOT_S, Mix, draw_mix, namespace_table
from tests.sim.system.nodes import API_PORT, NodePlace, SimPort, consensus_of, settings_of
from tests.sim.system.orders import Orders
from tests.sim.system.programs import (
    ExecutorProgram,
    OperatorProgram,
    Program,
    RouterProgram,
    Surroundings,
)
from tests.sim.system.reader import Reader
from tests.sim.system.replicas import Replicas
from tests.sim.system.script import EPOCHS_NEED_SURVIVORS, LOSE_STATE, draw
from tests.sim.system.visitor import Visitor, serve
from tests.sim.system.wires import Wires
from tests.sim.system.witness import Witness
from tests.sim.world import World

LOOK_S: Final = 0.1
"""The interval between convergence checks."""
EXPECTED: Final = ("callback_failed", "failed to load full dump")
"""Expected errors: scripted callback failures, and PySyncObj errors that a patch causes."""
PARK_RETRY_S: Final = dict.fromkeys(FIRST_DELAY_S, 2.0)
"""Shortened like the policy's timeouts, so that a parked shard is retried within a run."""
STAYS_LEASES: Final = 1.5
"""How long the system must stay converged."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one seed."""

    seed: int
    what: str | None
    """The violation, or None if every invariant held."""
    crashes: int
    partitions: int
    moves: int
    starts: int
    orders: int
    answers: int
    reads: int
    """The linearizable lookups that were checked."""
    comparisons: int
    """How often two replicas were compared at one index."""
    saves: int
    """The stops that saved their counter in time."""
    terms: int
    member_changes: int
    settled_s: float
    """How long convergence took."""
    digest: str
    """A hash of the whole history."""


class Scenario:
    """A run of one seed, with its whole script or only selected lines."""

    def __init__(
        self, seed: int, only: Collection[int] | None = None, mix: Mix | None = None
    ) -> None:
        self.seed = seed
        self.mix = mix = mix or draw_mix(seed)
        self.world = World(f"system {seed}")
        self.wires = Wires(self.world, mix.delay_s)
        self.witness = Witness(self.world)
        self.answers = 0
        self.settled_s = 0.0
        self._folder = tempfile.TemporaryDirectory(prefix="sim-")
        self.keys = [str(number) for number in range(mix.shards)]
        addresses = [f"127.0.0.{number}" for number in range(1, mix.nodes + 1)]
        self.nodes = self._make_nodes([f"n{number + 1}" for number in range(mix.nodes)], addresses)
        self.counters = Counters(self.world, mix.release_timeout_leases * mix.lease_s)
        self.around = Surroundings(
            wires=self.wires,
            witness=self.witness,
            endpoints=[f"http://{address}:{API_PORT}" for address in addresses],
            seed=f"system {seed}",
            stray_ratio=mix.stray_ratio,
            answered=self._answered,
            has_warmup=mix.has_warmup,
            leave_timeout_s=2 * mix.lease_s,
            counters=self.counters,
            save_s=mix.save_leases * mix.lease_s,
            concurrent_callbacks=mix.concurrent_callbacks,
            lock_dir=Path(self._folder.name) if mix.has_locks else None,
        )
        self.executors = self._make_executors()
        self.routers = {
            name: RouterProgram(self.around, self._machine(name), name) for name in ("r1", "r2")
        }
        self.operator = OperatorProgram(self.around, self._machine("o1"), "o1")
        self.orders = Orders(self.keys, mix, self.operator.machine, Path(self._folder.name))
        self.replicas = Replicas(self.keys, self.witness.fail)
        for place in self.nodes.values():
            place.on_applied = self.replicas.record
        self.injector = Injector(
            Cast(
                world=self.world,
                wires=self.wires,
                nodes=self.nodes,
                executors=self.executors,
                routers=dict(self.routers),
                operator=self.operator,
                orders=self.orders,
                replicas=self.replicas,
                lease_s=mix.lease_s,
                aim=mix.aim,
            )
        )
        self.calm = Calm(self.nodes, self.executors, self.routers, self.operator, self.witness)
        self._clients: list[Program] = [*self.routers.values(), self.operator]
        if mix.has_reads:
            self._clients.append(Reader(self.around, self._machine("l1"), self.keys, self.replicas))
        if mix.is_open:
            self._add_visitor()
        drawn = draw(seed, mix, list(self.nodes), list(self.executors))
        self.script: list[Event] = [e for e in drawn if only is None or e.number in only]
        self.witness.epochs_may_drop = any(e.kind in EPOCHS_NEED_SURVIVORS for e in self.script)

    def _machine(self, name: str) -> Machine:
        rng, skew = self.world.rng, self.mix.skew
        rate = 1.0 + rng.choice([-1.0, 1.0, rng.uniform(-1.0, 1.0)]) * skew
        return Machine(
            self.world, name, rate, rng.uniform(0.0, 1e5), wall_off_s=rng.uniform(-0.5, 0.5)
        )

    def _make_nodes(self, names: list[str], addresses: list[str]) -> dict[str, NodePlace]:
        mix = self.mix

        def make(disk: SimDisk | None) -> type[Node]:
            class SimulatedNode(Node):
                port_type = SimPort
                consensus_type = consensus_of(
                    disk, mix.compaction_entries, mix.batch_bytes, mix.chunk_bytes
                )

            return SimulatedNode

        settings = settings_of(names, addresses, namespace_table(mix))
        places = {}
        for name, address, each in zip(names, addresses, settings, strict=True):
            machine = self._machine(name)
            self.wires.hosts[address] = machine
            places[name] = NodePlace(
                self.world,
                self.wires,
                machine,
                each,
                seed=f"system {self.seed}",
                disk=SimDisk(name) if mix.has_disks else None,
                make=make,
                failed=self.witness.fail,
            )
        for name in names[len(names) - mix.spares :]:
            places[name].is_member = not mix.has_disks
        return places

    def _make_executors(self) -> dict[str, ExecutorProgram]:
        rng = random.Random(f"loads {self.seed}")
        loads = {key: rng.choice([0.05, 0.1, 0.2, 0.4]) for key in self.keys}
        names = [f"e{number + 1}" for number in range(self.mix.executors)]
        return {
            name: ExecutorProgram(self.around, self._machine(name), name, loads) for name in names
        }

    def _add_visitor(self) -> None:
        self.calm.visitor = visitor = Visitor(self.around, self._machine("v1"), "v1")
        visitor.keys, visitor.is_calm = self.keys, lambda: self.operator.is_undone
        self._clients.append(visitor)
        for program in self.executors.values():
            program.work = serve

    def _answered(self, what: str, response: Response) -> None:
        self.answers += 1
        if response.status == 500:
            self.witness.fail(f"{what} was answered {response.body[:200]!r}")

    # The run.

    def run(self) -> Outcome:
        """Run the fault and recovery phases, stopping at the first violation."""
        terms = 0
        try:
            with _logged_errors(self._record_error), patch.dict(FIRST_DELAY_S, PARK_RETRY_S):
                self._run()
            terms = self.calm.highest_term()
        finally:
            self._clean_up()
        injector = self.injector
        return Outcome(
            seed=self.seed,
            what=self.witness.violation,
            crashes=injector.crashes,
            partitions=injector.partitions,
            moves=self.witness.moves,
            starts=self.witness.starts,
            orders=self.operator.orders,
            answers=self.answers,
            reads=self.replicas.reads,
            comparisons=self.replicas.comparisons,
            saves=self.counters.saves,
            terms=terms,
            member_changes=injector.changes.finished,
            settled_s=round(self.settled_s, 3),
            digest=self.witness.digest,
        )

    def _is_broken(self) -> bool:
        return self.witness.violation is not None

    def _run(self) -> None:
        world = self.world
        self.orders.may_lengthen_lease = not any(e.kind in LOSE_STATE for e in self.script)
        for place in self.nodes.values():
            world.at(world.rng.uniform(0.0, 0.5), place.boot)
        for program in (*self.executors.values(), *self._clients):
            world.at(world.rng.uniform(0.2, BOOT_S), program.ensure)
        for event in self.script:
            world.at(event.at_s, self._carry_out, event)
        world.run_until(BOOT_S + self.mix.faults_s, self._is_broken)
        if self._is_broken():
            return
        self.injector.end()
        self.operator.undo(self.orders.reverting(list(self.executors)))
        self._settle()
        if not self._is_broken():
            self.calm.judge(event.kind for event in self.script)
            events = None if self.replicas.has_lost_state else list(self.calm.namespace().events)
            if broken := self.counters.broken_promise(events):
                self.witness.fail(broken)

    def _record_error(self, text: str, error: BaseException | None) -> None:
        """Treat a logged exception as a failure, even if the code recovers from it."""
        self.counters.record_error(asyncio.get_running_loop(), text)
        if error is not None and not text.startswith(EXPECTED):
            self.witness.fail(f"{text}: {error!r}")
        elif text.startswith("state_diverged"):  # the nodes' own comparison
            self.witness.fail(text)

    def _settle(self) -> None:
        """Run until the system converges and stays converged. Fail if that takes too long."""
        world = self.world
        calm_from_s = world.now
        if self.mix.concurrent_callbacks < self.mix.shards:  # others may wait for a hung callback
            calm_from_s = max(calm_from_s, *(one.hangs_until_s for one in self.executors.values()))
        stays_s = STAYS_LEASES * self.mix.lease_s
        settled_at_s: float | None = None
        while not self._is_broken():
            lacking = self.calm.lacks()
            if self.injector.changes.started > self.injector.changes.finished:
                lacking = "a membership change is not finished"
            if lacking is not None:
                settled_at_s = None
                if world.now > calm_from_s + self.mix.bound_s:
                    self.witness.fail(f"not settled after {self.mix.bound_s:.1f} s: {lacking}")
            elif settled_at_s is None:
                settled_at_s = world.now
            elif world.now >= settled_at_s + stays_s:
                self.settled_s = max(0.0, settled_at_s - calm_from_s)
                return
            world.run_until(world.now + LOOK_S, self._is_broken)

    def _carry_out(self, event: Event) -> None:
        self.witness.note(str(event))
        self.injector.carry_out(event)

    def _clean_up(self) -> None:
        for process in self.around.processes:
            process.loop.close_all()
        for place in self.nodes.values():
            place.clean_up()
        self._folder.cleanup()


@contextlib.contextmanager
def _logged_errors(record: Callable[[str, BaseException | None], None]) -> Iterator[None]:
    """Intercept error records. A handler would get none, because long runs disable logging."""

    def error(_: logging.Logger, msg: object, *args: object, **__: Any) -> None:
        record(str(msg) % args, None)

    def exception(_: logging.Logger, msg: object, *args: object, **__: Any) -> None:
        record(str(msg) % args, sys.exc_info()[1] or RuntimeError())

    with patch.multiple(logging.Logger, error=error, exception=exception):
        yield


def run_seed(
    seed: int, without: Sequence[str] = (), only: Collection[int] | None = None
) -> Outcome:
    """Run one seed with the named rules disabled."""
    with rules.left_out(without):
        return Scenario(seed, only).run()

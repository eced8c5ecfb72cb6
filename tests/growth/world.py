"""A real node whose namespace `NS` has as many of each thing as a test asks for.

The test steps the controller itself, on a clock that only it advances. Executors exist only as
heartbeats and acknowledgements. The first letters of a name say what it is for.
"""

import asyncio
import contextlib
from dataclasses import dataclass, replace
from itertools import cycle
from unittest.mock import patch

from coordinator.core import commands
from coordinator.core.controller.controller import Controller
from coordinator.core.model.jobs import JobRecord
from coordinator.core.model.policy import Policy
from coordinator.core.model.pools import Pool, WhenEmpty
from coordinator.core.model.reports import HeldShard, JobFailure, JobReport, TaskFailures
from coordinator.core.model.types import CloseCause, TargetKind
from coordinator.core.tracking.intake import record_heartbeat
from coordinator.leader.loop import LeaderLoop
from coordinator.leader.standby import Standby
from tests.api.client import api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes
from tests.core import command_builders as cmd
from tests.core.command_builders import AT_MS, NS
from tests.core.heartbeat_fields import new_heartbeat

LIMITS = {
    "no-limits": {},
    "ceilings": {"max_shards_per_executor": 1_000_000, "max_memory_per_executor": 1 << 40},
    "pools": {
        "pools": (
            Pool(name="b", prefixes=("b-",), zones=("b",)),
            Pool(name="empty", prefixes=("waiting",), zones=("c",)),
            Pool(name="guests", prefixes=("key-1",), zones=("d",), when_empty=WhenEmpty.ANYWHERE),
        )
    },
}

STEPS_MAX = 10_000
"""More steps than this at one moment mean that the controller never rests."""


@dataclass(frozen=True)
class Sizes:
    namespaces: int = 0  # each with two executors and eight shards
    executors: int = 4  # on one host
    hosts: int = 4  # each with one executor
    shards: int = 40
    finished_drains: int = 1  # of deleted hosts
    running_drains: int = 0  # of hosts with two shards
    blocked_drains: int = 0  # of hosts with a pinned shard
    drained_shards: int = 0  # on the two executors of a drained zone
    cordons: int = 0
    pins: int = 1
    unmet_pins: int = 0  # to a cordoned executor
    failing_starts: int = 0
    failing_tasks: int = 0
    waiting_shards: int = 0  # of a pool without executors; ordinary new shards without pools
    job_records: int = 1  # each of a shard of its own; one in ten has failed
    lost_executors: int = 0
    new_executors: int = 0  # of a new version, which join when the drains begin
    reserved_shards: int = 0  # of two executors that are restarting


def names(prefix, count):
    return [f"{prefix}-{number}" for number in range(count)]


def host_of(executor):
    return f"{executor}.eu-west-1.example"


class World:
    def __init__(self, sizes, limits, meter):
        self.sizes, self.meter = sizes, meter
        self.policy = Policy(initial_hold_s=0, **LIMITS[limits])
        self.now, self.sequence = 0.0, 0

    def monotonic(self):
        return self.now

    def wall_ms(self):
        return AT_MS + round(1000 * self.now)

    @contextlib.asynccontextmanager
    async def running(self):
        settings = cluster_settings()
        with (
            patch.object(LeaderLoop, "_run", lambda *_: asyncio.Event().wait()),
            patch.object(Standby, "_changed"),
        ):
            async with running_nodes(*settings, clock=self) as (node,), api_client(node) as api:
                while not node.leader.is_leading:
                    self.now += 0.25
                    await asyncio.sleep(0.01)
                await wait_until_ready(api)
                self.api, self.state, self.leader = api, node.store.state, node.leader
                self._build()
                yield self

    def _apply(self, command, namespace=NS):
        outcome = self.state.apply(replace(command, namespace=namespace))
        assert isinstance(outcome, commands.Applied), outcome

    def _create(self, name):
        self._apply(cmd.create_namespace(policy=self.policy), name)
        revision = self.state.namespaces[name].info.created_revision
        self._apply(
            commands.CloseWindow(namespace="", created_revision=revision, at_ms=AT_MS), name
        )

    def join(self, executors, zone="a", host="", namespace=NS):
        for name in executors:
            self._apply(
                cmd.join(name, host=host or host_of(name), zone=zone, version="1"), namespace
            )
        return executors

    def place(self, keys, executors, namespace=NS):
        placements = [*zip(keys, cycle(executors))]
        if placements:
            self._apply(cmd.declare_shards(*keys), namespace)
            self._apply(cmd.assign_shards(*placements), namespace)
        return placements

    def _build(self):
        sizes = self.sizes
        self._create(NS)
        self.namespace = self.state.namespaces[NS]
        for name in names("service", sizes.namespaces):
            self._create(name)
            self.place(names("key", 8), self.join(["e1", "e2"], namespace=name), name)
        fleet = self.join(names("worker", sizes.executors), host="shared")
        fleet += self.join(names("single", sizes.hosts))
        self.place(names("key", sizes.shards) + names("broken", sizes.failing_tasks), fleet)
        self.place(names("b", 4), self.join(names("pooled", 2), zone="b"))
        self.place(names("zoned", sizes.drained_shards), self.join(names("zoned", 2), "drained"))
        for prefix, count in (("draining", sizes.running_drains), ("lost", sizes.lost_executors)):
            self.place(names(prefix, 2 * count), self.join(names(prefix, count)))

        self.place(names("reserved", sizes.reserved_shards), self.join(names("restarting", 2)))
        blocked = self.join(names("blocked", sizes.blocked_drains))
        pins = self.place(names("pinned", sizes.pins), fleet) + self.place(blocked, blocked)
        (closed,) = self.join(["cordoned"])
        pins += [(key, closed) for key, _ in self.place(names("unmet", sizes.unmet_pins), fleet)]
        for key, executor in pins:
            self._apply(replace(cmd.pin(key, executor), until_ms=AT_MS + 86_400_000))
        for name in (closed, *names("cordoned", sizes.cordons)):
            self._apply(cmd.cordon(host_of(name), TargetKind.HOST))

        for key, executor in self.place(names("job", sizes.job_records), fleet):
            record = JobRecord("report", AT_MS, error_ms=AT_MS if key.endswith("9") else 0)
            fields = {"executor": executor, "jobs": ("report",), "records": ((key, record),)}
            self._apply(commands.RecordJobs(namespace=NS, at_ms=AT_MS, **fields))

        for number, name in enumerate(names("deleted", sizes.finished_drains)):
            self._apply(cmd.drain_with_result(host_of(name), TargetKind.HOST))
            if number % 2:  # the other machines belonged to other services
                self._apply(cmd.close_incarnation(*self.join([name])))

    def begin_trouble(self):
        """Start the drains and the deploy, and declare the shards that cannot run."""
        sizes = self.sizes
        for name in names("draining", sizes.running_drains) + names(
            "blocked", sizes.blocked_drains
        ):
            self._apply(cmd.drain_with_result(host_of(name), TargetKind.HOST))
        for name in names("new", sizes.new_executors):
            self._apply(replace(cmd.join(name, zone="a", version="2"), at_ms=self.wall_ms()))
        for name in names("restarting", 2 if sizes.reserved_shards else 0):
            self._apply(cmd.announce_leaving(name, back_within_s=60))
            self._apply(cmd.close_incarnation(name, cause=CloseCause.LEFT, reserve_s=60))
        self._apply(cmd.drain_with_result("drained", TargetKind.ZONE))
        new = names("failing", sizes.failing_starts) + names("waiting", sizes.waiting_shards)
        self._apply(cmd.declare_shards("new", *new))

    def play_round(self, seconds):
        """Let time pass, let every executor report, and step until the controller rests."""
        self.now += seconds
        self.sequence += 1
        controller = self.leader.current()
        for namespace in self.state.namespaces.values():
            soft = controller.soft_state(namespace, self.now)
            for record in [*namespace.executors.values()]:
                if not record.id.startswith("lost"):
                    self._acknowledge(namespace, record.id)
                    record_heartbeat(namespace, soft, self._heartbeat(namespace, record))
        with self.meter.measure("ClusterTimers.observe"):
            self.leader.timers.observe(self.state, self.leader.term, self.now)
        for _ in range(STEPS_MAX):
            with self.meter.measure("Controller.step"):
                step = controller.step(self.state, self.now, self.wall_ms())
            for command in step.commands:
                with self.meter.measure(f"apply {type(command).__name__}"):
                    outcome = self.state.apply(command)
                    controller.record_outcome(command, outcome, self.state, self.now)
            if step.wake_at > self.now:
                return
        raise AssertionError(f"the controller never rests: {step}")

    def begin_term(self):
        """Do what a node does when it wins an election, without replacing the controller."""
        with self.meter.measure("Controller"):
            Controller(self.state, self.now, self.leader.timers)

    def _acknowledge(self, namespace, executor):
        released = [(shard.key, shard.epoch) for shard in namespace.outgoing(executor)]
        failed = [pair for pair in namespace.owned(executor).items() if "failing" in pair[0]]
        if released or failed:
            acks = cmd.acknowledge(executor, released=released, failed=failed)
            self._apply(replace(acks, at_ms=self.wall_ms()), namespace.info.name)

    def _heartbeat(self, namespace, record):
        owned = namespace.owned(record.id)
        failures = TaskFailures(count=self.sequence, for_s=self.now, error="no database")
        failing = [key for key in owned if key.startswith("broken")]
        failing += [key for key in owned if key.endswith("3") and key in namespace.drained]
        jobs = [key for key in owned if key.startswith("job")]
        failed = {key: JobFailure(self.now, 1.0) for key in jobs[:1000] if key.endswith("9")}
        report = JobReport(len(jobs), len(failed), worked_s=1.0, failures=failed)
        return new_heartbeat(
            executor=record.id,
            incarnation=record.incarnation,
            sequence=self.sequence,
            joining=False,
            profile=record.profile,
            shards={key: HeldShard(epoch, (1 + epoch % 7) / 1e5) for key, epoch in owned.items()},
            failing=dict.fromkeys(failing, failures),
            jobs={"report": report},
            runs_tasks=True,
            received_at=self.now,
            at_ms=self.wall_ms(),
        )

"""Worlds whose executors run tasks that can fail."""

from dataclasses import dataclass, replace

from coordinator.core.failures.health.exclusions import Fault
from coordinator.core.model.reports import KeyListRecord
from coordinator.core.model.shard import ShardState
from coordinator.core.placement.backoffs import backed_off
from coordinator.core.queries.explain import explain
from coordinator.core.queries.shard_health import health_of, namespace_health
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World
from tests.core.heartbeat_fields import with_fields
from tests.core.queries.findings import warning

ERROR = "OperationalError: no such table"


@dataclass
class Failures:
    count: int
    for_s: float
    ran_s: float = 0.0
    running_s: float = 0.0
    error: str = ERROR
    did_work: bool | None = None
    needs_job: bool = False
    may_have_worked: bool = False
    worked_before: bool = False
    is_scheduled: bool = False


@dataclass
class Task:
    started_at: float
    first_failed_at: float = 0.0
    count: int = 0


class TaskWorld(World):
    """`fails(executor, key)` says whether an attempt fails, after running for `attempt_s`.

    The `revoked` keys fail everywhere, and at once.
    """

    def __init__(self, *, attempt_s=0.0, policy=NO_BALANCING, **options):
        self.fails = lambda _executor, _key: False
        self.attempt_s = attempt_s
        self.did_work = False
        self.flags = {}
        self.revoked = set()
        self.old_kits = set()
        self.tasks = {}
        super().__init__(policy=policy, **options)
        self.run_until_settled().run_for(10)

    def _next_heartbeat(self, executor):
        heartbeat = super()._next_heartbeat(executor)
        if executor.name in self.old_kits:
            return heartbeat
        failing = {}
        for key, epoch in executor.running.items():
            task = self.tasks.setdefault((key, epoch), Task(self.now))
            attempt_s = 0.0 if key in self.revoked else self.attempt_s
            fails = key in self.revoked or self.fails(executor.name, key)
            if fails and self.now >= task.started_at + attempt_s:
                task.first_failed_at = task.first_failed_at if task.count else self.now
                task.started_at = self.now + min(2.0**task.count, 25.0)
                task.count += 1
            running_s = max(0.0, self.now - task.started_at)
            if running_s >= 120:
                task.count = 0
            if task.count:
                for_s = self.now - task.first_failed_at
                failing[key] = Failures(
                    task.count, for_s, attempt_s, running_s, did_work=self.did_work, **self.flags
                )
            if task.count and not running_s:
                heartbeat.body.shards[key] = replace(heartbeat.body.shards[key], load=0.0)
        return with_fields(heartbeat, failing=failing)

    def _send_heartbeat(self, controller, executor):
        super()._send_heartbeat(controller, executor)
        if failed := self.soft_state.tasks.to_give_up(executor.name):
            for key, epoch in failed:
                del executor.running[key]
                executor.stopped.add((key, epoch))
            ack = cmd.acknowledge(executor.name, incarnation=executor.incarnation, failed=failed)
            self.apply_command(ack)

    def health(self, key):
        return health_of(self.namespace, self.soft_state, self.namespace.shards[key], self.now)

    @property
    def counts(self):
        return +namespace_health(self.namespace, self.soft_state, self.now)

    @property
    def warning(self):
        return warning(self, "failing")

    @property
    def backed_off(self):
        return set(backed_off(self.namespace, self.soft_state, self.now))

    def why_no_move(self, key):
        shard = self.namespace.shards[key]
        return explain(self.namespace, self.soft_state, shard, self.now, self.wall_ms).stays

    def is_parked(self, key):
        return self.namespace.shards[key].state is ShardState.PARKED


class ListedTaskWorld(TaskWorld):
    """`lacks` has the keys that each executor's list lacks."""

    def __init__(self, **options):
        self.lacks = {}
        super().__init__(**options)

    def _next_heartbeat(self, executor):
        keys = sorted(self.lacks.get(executor.name, ()))
        report = KeyListRecord(str(keys), unlisted=keys, declined=keys)
        return with_fields(super()._next_heartbeat(executor), key_list=report)

    def break_e1(self, own_count):
        """Make all tasks fail on e1. Return so many of its keys, which only it lists."""
        own = set(self.keys_owned_by("e1")[:own_count])
        self.lacks = {"e2": own, "e3": own}
        self.fails = lambda executor, _key: executor == "e1"
        self.run_until(lambda w: w.shard_counts["e1"] == 0, within_s=200)
        return own

    def repair(self):
        self.fails = lambda _executor, _key: False

    def back_off(self, *names, fault=Fault.FAILURES):
        for name in names:
            self.soft_state.exclusions.exclude(fault, name, self.now).epoch = None

"""Drains an executor of a `World`, makes its shards fail, and reads the result."""

from dataclasses import replace

from coordinator.core.model.reports import TaskFailures
from coordinator.core.planner import run_to_completion
from coordinator.core.queries.drains import drain_results
from coordinator.core.queries.holds import list_holds
from tests.core import command_builders as cmd
from tests.core.controller_world import NO_BALANCING, World
from tests.core.heartbeat_fields import with_fields

REPORTS = {
    "task": TaskFailures(count=2, for_s=1.0),
    "slow_task": TaskFailures(count=2, for_s=20.0, ran_s=20.0, did_work=False),
    "job": TaskFailures(count=2, for_s=1.0, is_scheduled=True),
    "message": TaskFailures(count=1, for_s=20.0, running_s=20.0, did_work=False, needs_job=True),
    "job_run": TaskFailures(count=1, for_s=1.0, is_scheduled=True),
    "interruption": TaskFailures(count=2, for_s=45.0, ran_s=30.0, running_s=15.0),
}


class TimedWorld(World):
    """Stamps commands with the world's time, as the API does."""

    jobs = None
    """What every executor reports on its jobs."""

    def _next_heartbeat(self, executor):
        return with_fields(super()._next_heartbeat(executor), jobs=self.jobs or {})

    def apply_command(self, command):
        is_timed = hasattr(command, "at_ms")
        return super().apply_command(replace(command, at_ms=self.wall_ms) if is_timed else command)


def drainable_world(shards=12, **policy):
    world = TimedWorld(shards=shards, policy=replace(NO_BALANCING, **policy))
    return world.run_until_settled().run_for(3)


def begin_drain(world, executor="e1"):
    world.apply_command(cmd.drain_with_result(executor))
    return world


def break_shards(world, keys, *executors, how="task"):
    for name in executors:
        if how == "start":
            world.executors[name].fails_to_start = {*keys}
        else:
            world.executors[name].task_failures = dict.fromkeys(keys, REPORTS[how])


def repair(world):
    for executor in world.executors.values():
        executor.fails_to_start, executor.task_failures = set(), {}


def read_results(world):
    soft = world.soft_state if world.controller else None
    drains = [*world.namespace.drains.values()]
    return drain_results(world.namespace, soft, drains, world.now, world.wall_ms)


def result_of(world):
    """The result of the first drain."""
    return run_to_completion(read_results(world))[0]


def drain_holds(world):
    fleet = world.fleet_totals()
    holds = list_holds(world.namespace, world.soft_state, fleet, world.now, world.wall_ms)
    return {hold.reason: hold for hold in holds if hold.kind == "drain_blocked"}

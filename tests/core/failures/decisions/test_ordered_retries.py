"""An operator ends the wait of a failing shard that is not parked."""

from coordinator.core.failures.decisions.ordered_retries import (
    awaits_retry,
    is_being_retried,
    retry_now,
)
from tests.core.failures.decisions.task_worlds import TaskWorld


def test_an_unassigned_shard_gets_its_next_owner_at_once():
    world = TaskWorld()
    for executor in world.executors.values():
        executor.fails_to_start = {"0"}
    world.stop_and_leave(world.owners["0"])
    soft = world.soft_state
    world.run_until(lambda _: "0" in soft.failures and soft.failures["0"].failed_everywhere, 30)
    shard = world.namespace.shards["0"]
    assert awaits_retry(world.namespace, soft, shard)
    retry_now(soft, shard, world.now)
    world.wake()
    world.run_until(lambda _: world.namespace.shards["0"].epoch > shard.epoch, within_s=1)


def test_only_the_owner_of_a_failing_task_is_told_to_restart_it():
    world = TaskWorld()
    world.revoked.add("0")
    soft, shards = world.run_for(5).soft_state, world.namespace.shards
    assert [is_being_retried(soft, shards[key]) for key in "01"] == [True, False]
    assert not awaits_retry(world.namespace, soft, shards["1"])
    for key in "01":
        retry_now(soft, shards[key], world.now)
    assert soft.tasks.retry_orders == {shards["0"].executor: {"0": shards["0"].epoch}}

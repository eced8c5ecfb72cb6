"""Shards that are retried on a backed-off executor page until they work."""

from tests.core.failures.decisions.task_worlds import ListedTaskWorld


def test_a_retry_that_waits_for_a_timeout_does_not_interrupt_the_page():
    world = ListedTaskWorld(attempt_s=20.0)
    world.break_e1(own_count=4)
    for _ in range(30):
        assert "4 of 12 shard(s) keep failing" in world.run_for(5).warning
    world.repair()
    assert not world.run_for(70).warning

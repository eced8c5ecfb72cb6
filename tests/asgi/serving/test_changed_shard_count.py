"""After a change of `shard_count`, the shards that no key has any more end without running."""

import pytest

from shard_coordinator import SqlStore, shard_for
from shard_coordinator.wire.hashing import is_left_over
from tests.client.cluster import NAMESPACE
from tests.waiting import until


@pytest.mark.heavy
@pytest.mark.parametrize("has_store", [False, True])
async def test_old_shards_end_and_get_no_generator(workers, tmp_path, has_store):
    async def state(shard):
        started.add(shard.key)
        yield

    async def has_only_current_shards():
        return (await workers.operator.namespace(NAMESPACE)).shards == 1

    started = set()
    await workers.operator.declare_shards(NAMESPACE, ["ann", "03", "3", "4"])
    await workers.start(
        "a", shard_count=4, state=SqlStore(tmp_path / "db", idle_s=0.1) if has_store else state
    )
    await until(lambda: workers["a"].executor.owned("3"))
    assert started <= {"3"}
    await until(has_only_current_shards)
    assert started == (set() if has_store else {"3"})


async def test_a_request_from_a_worker_with_the_old_count_is_still_served(workers):
    key = next(key for key in range(99) if shard_for(key, 8) == "7")
    await workers.start("a", shard_count=4)
    await workers.operator.declare_shards(NAMESPACE, ["7"])
    await workers.operator.pin_shard(NAMESPACE, "7", executor="a-0", reason="test")
    await workers.start("b", shard_count=8)
    assert await workers.who_serves(f"/k/{key}", via="b") == "a"


def test_exactly_the_results_of_shard_for_are_not_left_over():
    names = [*map(str, range(-2, 20)), "01", "+1", " 1", "1.0", "\u0661", "²", "ann", "9" * 256]
    kept = {name for name in names if not is_left_over(name, 16)}
    assert kept == {shard_for(key, 16) for key in range(999)}
    assert not any(is_left_over(name, None) for name in names)

"""Fencing in Redis: a Lua script checks a shard's epoch and writes in one step.

The script replies 0 if it wrote, and otherwise the higher epoch that it found; `keyvalue.check`
turns that into `FencedOut`. Tests with `store` run the "redis" example of docs/fencing.md on a real
server. `token(epoch=5)` stands for the owner of shard "a" in namespace "jobs" under epoch 5.

`run_example` returns the functions that the example defines, by name. `keyvalue.setting` builds the
script's keys and arguments for a write. The first key stores the highest epoch so far.
"""

import pytest
import redis
import redis.asyncio

from shard_coordinator import FencedOut
from shard_coordinator.fencing import keyvalue
from tests.client.fencing.examples import run_example, token

EPOCH_MAX = 2**53 - 1


def test_script_keys_share_a_hash_tag():
    """Redis Cluster needs the same text in braces in all keys of a script."""
    _token, keys, _arguments = keyvalue.setting(token(epoch=5), key="state:{jobs/a}", value="x")
    assert keys[0] == "fence:{jobs/a}"
    hash_tags = [key[key.index("{") + 1 : key.index("}")] for key in keys]
    assert hash_tags == ["jobs/a", "jobs/a"]


def test_a_nonzero_reply_raises_fenced_out():
    keyvalue.check(token(epoch=5), 0)
    with pytest.raises(FencedOut) as rejected:
        keyvalue.check(token(epoch=5), 7)
    assert rejected.value.highest == 7


@pytest.fixture
def store(redis_port):
    with redis.Redis("127.0.0.1", redis_port, decode_responses=True) as store:
        store.flushall()
        yield store


def test_the_largest_epochs_are_compared_exactly(store):
    """Lua's numbers are doubles, which are exact only up to 2**53."""
    example = run_example("redis")
    assert example["load"](store, token(epoch=EPOCH_MAX - 2)) is None
    example["save"](store, token(epoch=EPOCH_MAX - 2), "one")
    assert example["load"](store, token(epoch=EPOCH_MAX)) == "one"
    with pytest.raises(FencedOut) as rejected:
        example["save"](store, token(epoch=EPOCH_MAX - 1), "late")
    assert rejected.value.highest == EPOCH_MAX
    example["save"](store, token(epoch=EPOCH_MAX), "two")
    assert store.get("state:{jobs/a}") == "two"
    assert store.get("fence:{jobs/a}") == str(EPOCH_MAX)


async def test_an_async_client_is_fenced_and_must_be_awaited(store, redis_port):
    example = run_example("redis")
    async with redis.asyncio.Redis(host="127.0.0.1", port=redis_port) as client:
        await example["save_async"](client, token(epoch=7), "one")
        with pytest.raises(FencedOut):
            await example["save_async"](client, token(epoch=5), "late")
        with pytest.raises(TypeError, match="await"):
            example["save"](client, token(epoch=7), "not awaited")
    assert store.get("state:{jobs/a}") == "one"


def test_a_pipeline_that_has_not_run_is_an_error(store):
    with pytest.raises(TypeError, match="execute"):
        run_example("redis")["save"](store.pipeline(), token(epoch=5), "queued")


@pytest.mark.parametrize("reply", [None, [], [0], b""])
def test_only_an_integer_is_a_reply(reply):
    with pytest.raises(TypeError, match="integer"):
        keyvalue.check(token(epoch=5), reply)

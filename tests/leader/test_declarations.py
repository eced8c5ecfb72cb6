"""`Declarations` creates the shards that lookups request, with one command for concurrent keys.

A command holds at most `KEYS_MAX` keys, but each key gets its own outcome: `declare` returns None
on success, or the refusal. The tests use the store of one real node.
"""

import asyncio
import gc

import pytest

from coordinator.api.app import APP_CONTEXT
from coordinator.consensus import NotLeader
from coordinator.core.commands import CreateNamespace, DeclareShards, Reason
from coordinator.core.model.policy import Policy
from coordinator.core.model.types import NamespaceKind
from coordinator.leader.declarations import KEYS_MAX, Declarations
from tests.api.nodes import cluster_settings, running_nodes
from tests.waiting import until

SHARDS_MAX = KEYS_MAX + 10


@pytest.fixture
async def store():
    """The store of a single node, with an open namespace "jobs" of at most `SHARDS_MAX` shards."""
    async with running_nodes(*cluster_settings()) as (node,):
        store = node.app[APP_CONTEXT].store
        await until(lambda: store.state.cluster_id)
        policy = Policy(max_shards=SHARDS_MAX)
        await store.execute(
            CreateNamespace(
                namespace="jobs", kind=NamespaceKind.OPEN, shard_count=0, policy=policy, at_ms=1
            )
        )
        yield store


@pytest.fixture
def proposed_sizes(store, monkeypatch):
    """The number of keys in each proposed declaration."""
    sizes, execute = [], store.execute

    def record(command):
        if isinstance(command, DeclareShards):
            sizes.append(len(command.keys))
        return execute(command)

    monkeypatch.setattr(store, "execute", record)
    return sizes


def declarations_of(store):
    return Declarations(store, lambda command: store.execute(command))  # noqa: PLW0108 - tests replace it


async def declare_all(declarations, keys):
    results = await asyncio.gather(*(declarations.declare("jobs", [str(key)]) for key in keys))
    return [refusals.get(str(key)) for key, refusals in zip(keys, results, strict=True)]


async def test_concurrent_keys_share_commands_of_a_bounded_size(store, proposed_sizes):
    # Every key is requested twice, but proposed once.
    outcomes = await declare_all(declarations_of(store), [*range(KEYS_MAX + 2)] * 2)
    assert set(outcomes) == {None}
    assert proposed_sizes == [KEYS_MAX, 2]
    assert len(store.state.namespaces["jobs"].shards) == KEYS_MAX + 2


async def test_keys_are_accepted_up_to_max_shards_and_then_refused_without_a_proposal(
    store, proposed_sizes
):
    declarations, keys = declarations_of(store), range(SHARDS_MAX + 7)
    outcomes = await declare_all(declarations, keys)
    shards = store.state.namespaces["jobs"].shards
    assert len(shards) == SHARDS_MAX
    # Exactly the callers whose shard was created get no refusal.
    assert [outcome is None for outcome in outcomes] == [str(key) in shards for key in keys]
    proposed_sizes.clear()
    outcomes = await declare_all(declarations, ["a", "b", "c"])
    assert [outcome.reason for outcome in outcomes] == [Reason.QUOTA_EXCEEDED] * 3
    assert proposed_sizes == []


async def test_a_batch_gets_only_the_refusals_of_its_own_keys(store):
    declarations, keys = declarations_of(store), [str(key) for key in range(SHARDS_MAX + 2)]
    batch, other = await asyncio.gather(
        declarations.declare("jobs", keys), declarations.declare("jobs", ["other"])
    )
    shards = store.state.namespaces["jobs"].shards
    assert list(batch) == [key for key in keys if key not in shards]
    assert len(batch) + len(other) == 3


async def test_a_cancelled_caller_does_not_affect_the_others(store):
    declarations = declarations_of(store)
    first = asyncio.create_task(declarations.declare("jobs", ["a"]))
    second = asyncio.create_task(declarations.declare("jobs", ["b"]))
    await asyncio.sleep(0)  # both tasks queue their keys
    first.cancel()
    assert await second == {}
    assert sorted(store.state.namespaces["jobs"].shards) == ["a", "b"]


async def test_a_failed_declaration_can_be_repeated(store, monkeypatch):
    declarations = declarations_of(store)

    async def refuse(_command):
        raise NotLeader(None)

    with monkeypatch.context() as patch:
        patch.setattr(store, "execute", refuse)
        with pytest.raises(NotLeader):
            await declarations.declare("jobs", ["a"])
    assert await declarations.declare("jobs", ["a"]) == {}
    assert "a" in store.state.namespaces["jobs"].shards


@pytest.mark.heavy
@pytest.mark.parametrize("keys", [1, KEYS_MAX + 1])
async def test_a_commit_that_fails_after_its_caller_has_left_logs_nothing(store, monkeypatch, keys):
    logged, is_quorum_lost = [], asyncio.Event()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context))

    async def fail(_command):
        await is_quorum_lost.wait()
        raise NotLeader(None)

    monkeypatch.setattr(store, "execute", fail)
    caller = asyncio.create_task(
        declarations_of(store).declare("jobs", list(map(str, range(keys))))
    )
    await asyncio.sleep(0)
    caller.cancel()
    await asyncio.wait([caller])
    is_quorum_lost.set()
    for _ in range(5):
        await asyncio.sleep(0)
    del caller
    gc.collect()
    assert logged == []


async def test_keys_that_arrive_during_a_commit_share_the_next_command(store):
    commands, may_commit = [], asyncio.Event()

    async def execute(command):
        commands.append(command.keys)
        await may_commit.wait()
        return await store.execute(command)

    declarations, callers = Declarations(store, execute), []
    for key in "abc":
        callers.append(asyncio.create_task(declarations.declare("jobs", [key])))
        for _ in range(5):
            await asyncio.sleep(0)
    may_commit.set()
    assert await asyncio.gather(*callers) == [{}, {}, {}]
    assert commands == [("a",), ("b", "c")]

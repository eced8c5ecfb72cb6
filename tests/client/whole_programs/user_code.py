"""Sample user code that `test_typing.py` checks with strict mypy. It is never run.

It uses the kit's public API as a user would. mypy fails if a call is not accepted, or if an
`assert_type` names another type than the kit's annotations give. The values mean nothing.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from dataclasses import dataclass
from typing import Any, assert_type

import shard_coordinator
from shard_coordinator import (
    Executor,
    IncarnationClosed,
    LeaseState,
    LoadRecorder,
    Method,
    Misdirected,
    Operator,
    Owner,
    Router,
    Shard,
    ShardParked,
    SqlStore,
    Stream,
    Switchboard,
    blocking,
    shard_for,
)
from shard_coordinator.fencing import SqlFence, Token
from shard_coordinator.testing import FrozenRouter, LocalCluster, LoneShard, freeze
from shard_coordinator.views import (
    BalanceView,
    DrainView,
    EventsPage,
    ExecutorView,
    NamespaceView,
    ShardView,
)

ENDPOINTS = ["http://127.0.0.1:7070"]


async def on_start(shard: Shard) -> None:
    assert_type(shard.epoch, int)
    assert_type(shard.may_act(), bool)
    assert_type(Token.of(shard).epoch, int)
    shard.add_load(2)
    shard.set_load(0.5)


def on_stop(shard: Shard) -> None:
    assert_type(shard.key, str)


def on_lease(state: LeaseState) -> None:
    assert_type(state is LeaseState.LOST, bool)


async def use_executor(recorder: LoadRecorder) -> None:
    async with Executor(
        ENDPOINTS,
        namespace="jobs",
        name="jobs-1",
        on_start=on_start,
        on_stop=on_stop,
        on_prepare=on_start,
        on_lease=on_lease,
        recorder=recorder,
        backlog=lambda: 3,
        labels={"zone": "a"},
    ) as executor:
        assert_type(executor, Executor)
        assert_type(executor.running(), dict[str, int])
        assert_type(executor.owned("orders"), Shard | None)
        assert_type(executor.lease_state, LeaseState)
        with recorder.busy("orders", "jobs"):
            await asyncio.sleep(0)
        await executor.leave(back_within_s=20)


async def use_executor_decorator() -> None:
    executor = Executor(ENDPOINTS, namespace="jobs", name="jobs-1")

    @executor.shard
    async def run(shard: Shard) -> AsyncGenerator[None]:
        await on_start(shard)
        yield

    try:
        async with executor:
            await executor.run_until_signalled()
    except IncarnationClosed as closed:
        assert_type(closed.cause, str)


async def use_router() -> None:
    async with Router(ENDPOINTS, namespace="jobs", fallback_fleet={"a": "a:80"}) as router:
        assert_type(router.owner("orders"), Owner | None)
        assert_type(await router.lookup("orders"), Owner)
        assert_type(await router.misdirected("orders", 7), Owner | None)
        assert_type(router.owners(), dict[str, Owner])
        assert_type(shard_for("customer-7", 64), str)


async def use_batches(executor: Executor, router: Router) -> None:
    async def add(shard: Shard, events: list[str]) -> None:
        shard.add_load(len(events))

    async def post(_address: str, batch: dict[str, list[str]]) -> list[str | dict[str, str]]:
        return await executor.receive(batch, add)

    async def ask(owner: Owner) -> int:
        return owner.epoch

    assert_type(await router.call("orders", ask), int)
    assert_type((await router.call_many({7: ["on"]}, post)).delivered, set[int])
    result = await Switchboard(executor, router).call_many({"lamp": ["on"]}, add, post)
    assert_type(result.unknown, dict[str, Exception])


async def use_switchboard(executor: Executor, router: Router) -> int:
    async def here(shard: Shard) -> int:
        return shard.epoch

    async def there(owner: Owner) -> int:
        if not owner.address:
            raise Misdirected(owner.key)
        return owner.epoch

    switchboard = Switchboard(executor, router)
    match switchboard.find("orders"):
        case Shard() as shard:
            assert_type(shard, Shard)
        case Owner() as owner:
            assert_type(owner.moving_to, str | None)
        case None:
            pass
    return await switchboard.call("orders", here, there)


async def use_operator() -> None:
    async with Operator(ENDPOINTS, token="secret") as operator:
        assert_type(await operator.create_namespace("jobs"), NamespaceView)
        assert_type(await operator.executors("jobs"), list[ExecutorView])
        assert_type(await operator.drain_host("jobs", "h1", reason="kernel"), DrainView)
        assert_type(await operator.balance("jobs"), BalanceView)
        async for shard in operator.shards("jobs"):
            assert_type(shard, ShardView)
        try:
            await operator.move_shard("jobs", "orders", "e2", reason="why not")
        except ShardParked as parked:
            assert_type(parked.reason, str)
        except shard_coordinator.ShardCoordinatorError as error:
            assert_type(error.retry_after_s, float | None)


def use_blocking() -> None:
    with blocking.Router(ENDPOINTS, namespace="jobs") as router:
        router.ready(timeout_s=10)
        assert_type(router.owner("orders"), Owner | None)
        assert_type(router.lookup("orders"), Owner)
    with blocking.Operator(ENDPOINTS, token="secret") as operator:
        assert_type(operator.executors("jobs"), list[ExecutorView])
        assert_type(operator.balance("jobs"), BalanceView)
        assert_type(next(operator.shards("jobs", sort="load")), ShardView)
        assert_type(next(operator.watch_events("jobs")), EventsPage)
    executor = blocking.Executor(ENDPOINTS, namespace="jobs", name="jobs-1")

    @executor.shard
    def run(shard: Shard) -> Generator[None]:
        on_stop(shard)
        yield

    with executor:
        executor.run_until_signalled()


async def use_testing(shard_cluster: LocalCluster) -> None:
    assert_type(freeze({"orders": "e1"}), FrozenRouter)
    await on_start(LoneShard("orders"))
    async with shard_cluster.executor("e1", on_start=on_start, on_stop=on_stop) as executor:
        assert_type(executor, Executor)
        assert_type(shard_cluster.owners(), dict[str, str])
        await shard_cluster.expire("e1")


def use_fences(shard: Shard) -> None:
    fence = SqlFence("pyformat")
    assert_type(fence.schema, str)
    assert_type(shard.lease_left_s, float)


def use_iterators(executor: Executor, plain: blocking.Executor) -> None:
    @executor.shard
    async def run(_shard: Shard) -> AsyncIterator[None]:
        yield

    @plain.shard
    def run_in_thread(_shard: Shard) -> Iterator[None]:
        yield


@dataclass
class Poll:
    votes: int = 0


async def use_stores(shard: Shard, url: str, bare: SqlStore) -> None:
    async with SqlStore(url, type=Poll).use(shard) as poll:
        assert_type(poll.value, Poll)
    assert_type(SqlStore(url, type=dict[int, Poll]), SqlStore[dict[int, Poll]])
    untyped = SqlStore(url, default=[])
    assert_type(untyped, SqlStore[Any])
    assert_type(bare, SqlStore[Any])
    async with SqlStore(url, type=Poll | None, default=None).use(shard) as optional:
        optional.value = None


@dataclass
class Deposit:
    cents: int


deposit = Method[Deposit, Poll]("deposit", raises=(KeyError,))


polls = Stream[int, Poll]("polls", read_only=True, resume=lambda seen, _poll: seen + 1)


async def use_streams(executor: Executor[Poll], router: Router, plain: blocking.Router) -> None:
    @executor.serve(polls)
    async def on_polls(_shard: Shard, _seen: int, state: Poll) -> AsyncIterator[Poll]:
        yield state

    assert_type(await anext(router.stream("ann", polls, 0)), Poll)
    assert_type(next(plain.stream("ann", polls, 0)), Poll)


async def use_calls(executor: Executor[Poll], router: Router, plain: blocking.Router) -> None:
    @executor.serve(deposit)
    async def on_deposit(_shard: Shard, _request: Deposit, state: Poll) -> Poll:
        return state

    @blocking.Executor(namespace="n").serve(deposit, max_calls=5)
    def on_deposit_in_thread(_shard: Shard, request: Deposit) -> Poll:
        return Poll(request.cents)

    assert_type(await on_deposit(LoneShard("ann"), Deposit(5), Poll()), Poll)
    assert_type(await router.ask("ann", deposit, Deposit(5)), Poll)
    assert_type((await router.ask_many({7: Deposit(5)}, deposit)).values, dict[int, Poll])
    assert_type(plain.ask("ann", deposit, Deposit(5)), Poll)
    assert_type(plain.ask_many({7: Deposit(5)}, deposit).errors, dict[int, Exception])

"""`Switchboard` sends each request to its shard's owner, before, during and after moves.

`call(key, handle, forward)` runs `handle` if this process owns the shard. Otherwise it runs
`forward`, and retries if that raises `Misdirected`. The receiver of a forwarded request uses
`owned(key)`, which never forwards. `executor.owned(key)` returns the shard's handle, or None while
the executor may not act on it.

The tests run on a `LocalCluster`, an in-process coordinator on virtual time. `cluster.declare`
creates shards, `cluster.place({key: executor})` also moves them to those executors, and
`cluster.move` hands one off and waits.
"""

import asyncio

import pytest

from shard_coordinator import Misdirected, Owner, Shard, TimedOut, Unreachable
from shard_coordinator.testing import LocalCluster
from tests.client.forwarding_process import process_starter


@pytest.fixture
async def cluster():
    async with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
async def start_process(cluster):
    async with process_starter(cluster) as start:
        yield start


async def test_a_request_is_handled_locally_or_forwarded(cluster, start_process):
    a = await start_process("a")
    b = await start_process("b")
    await cluster.place({"orders": "a", "mail": "b"})
    assert await a.served_by("orders") == await b.served_by("orders") == "a"
    assert await a.served_by("mail") == await b.served_by("mail") == "b"
    assert (a.forward_count, b.forward_count) == (1, 1)
    # `find` returns a local shard's handle, a remote shard's owner, or None.
    assert isinstance(a.switchboard.find("orders"), Shard)
    remote_owner = a.switchboard.find("mail")
    assert isinstance(remote_owner, Owner)
    assert remote_owner.address == "b:80"
    assert a.switchboard.find("new") is None


async def test_an_unknown_shard_is_created(start_process):
    a = await start_process("a")
    assert await a.served_by("new") == "a"


async def test_no_call_is_lost_while_shards_move(cluster, start_process):
    """Every request is handled by the current owner, under the current epoch."""
    a = await start_process("a", start_s=0.05)
    b = await start_process("b", start_s=0.05)
    c = await start_process("c")
    cluster.wire.latency_s = 0.002
    await cluster.place({"orders": "a"})
    responses = []

    async def send_requests(process):
        for _ in range(100):
            responses.append(await process.call("orders"))
            await asyncio.sleep(0.01)

    tasks = [asyncio.create_task(send_requests(process)) for process in (a, b, c)]
    for target in ("b", "a", "b"):
        await asyncio.sleep(0.2)
        await cluster.move("orders", target)
    await asyncio.gather(*tasks)
    assert len(responses) == 300
    epochs = [epoch for _, epoch in responses]
    # No former owner served a request after its successor had.
    assert epochs == sorted(epochs)
    assert len({name for name, _ in responses}) == 2  # "a" and "b"; "c" only forwards


async def test_a_call_is_served_by_the_new_owner_after_the_old_owners_lease_expires(
    cluster, start_process
):
    a = await start_process("a")
    b = await start_process("b")
    await cluster.place({"orders": "a"})
    expiry = asyncio.create_task(cluster.expire("a"))  # drops its heartbeats until it expires
    await cluster.until(lambda: not a.executor.owned("orders"))
    assert await b.served_by("orders", timeout_s=20) == "b"
    await expiry


async def test_a_request_for_an_unserved_shard_times_out(cluster, start_process):
    a = await start_process("a")
    b = await start_process("b")
    await cluster.place({"orders": "a"})
    cluster.cut("a")  # from the coordinator; other processes still reach it
    await cluster.until(lambda: not a.executor.owned("orders"))
    began_at = cluster.now()
    with pytest.raises(TimedOut):
        await b.call("orders", timeout_s=0.5)
    assert cluster.now() - began_at < 2
    assert b.forward_count < 40  # retries back off
    cluster.heal("a")


async def test_a_forwarded_request_is_rejected_instead_of_forwarded_again(cluster, start_process):
    await start_process("a")
    b = await start_process("b")
    await cluster.place({"orders": "a"})
    with pytest.raises(Misdirected):
        await b.switchboard.owned("orders")


async def test_a_forwarded_request_waits_for_a_shard_that_is_starting(cluster, start_process):
    a = await start_process("a")
    b = await start_process("b", start_s=0.3)
    await cluster.place({"orders": "a"})
    moved = asyncio.create_task(cluster.move("orders", "b"))
    await cluster.advance(0.1)
    assert b.executor.owned("orders") is None  # its start is still running

    shard = await b.switchboard.owned("orders", timeout_s=2)
    assert shard.may_act()
    await moved
    assert a.executor.owned("orders") is None


async def test_a_shard_is_not_served_before_its_start_has_ended(cluster, start_process):
    a = await start_process("a", start_s=0.5)
    await cluster.declare("orders")
    assert cluster.owners() == {"orders": "a"}
    assert a.executor.owned("orders") is None
    assert a.switchboard.find("orders") is None
    began_at = cluster.now()
    assert await a.served_by("orders") == "a"
    assert 0.4 < cluster.now() - began_at < 0.8  # it waited for the 0.5 s start


async def test_a_former_owner_rejects_immediately(cluster, start_process):
    """Waiting for the shard to return would delay requests in every move."""
    a = await start_process("a")
    b = await start_process("b", start_s=0.3)
    await cluster.place({"orders": "a"})
    moved = asyncio.create_task(cluster.move("orders", "b"))
    await cluster.until(lambda: not a.executor.owned("orders"))
    began_at = cluster.now()
    with pytest.raises(Misdirected):
        await a.switchboard.owned("orders", timeout_s=5)
    assert cluster.now() == began_at
    assert (await b.switchboard.owned("orders", timeout_s=5)).may_act()
    await moved


async def test_handler_errors_propagate(cluster, start_process):
    a = await start_process("a")
    await cluster.declare("orders")

    async def failing_handler(_shard):
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await a.switchboard.call("orders", failing_handler, a.forward)


async def test_a_timeout_says_whether_the_owner_or_the_coordinator_failed(cluster, start_process):
    async def unreachable(_owner):
        raise Misdirected("connection refused")

    a = await start_process("a")
    await start_process("b")
    await cluster.place({"local": "a", "remote": "b"})
    with pytest.raises(TimedOut, match=r"1 s: its owner 'b' at 'b:80' .*connection refused"):
        await a.switchboard.call("remote", a.handle, unreachable, timeout_s=1)
    cluster.down()  # stops the coordinator
    await cluster.advance(20)  # until the 10 s leases have expired
    for key in ("local", "remote"):
        with pytest.raises(TimedOut, match="1 s: the coordinator is unreachable"):
            await a.call(key, timeout_s=1)
    with pytest.raises(Unreachable, match=f"coordinator {cluster.url}"):
        await a.call("unknown", timeout_s=1)


async def test_a_timeout_during_a_slow_local_start_says_so(start_process):
    a = await start_process("a", start_s=3)
    with pytest.raises(TimedOut, match="1 s: it is assigned to this executor"):
        await a.call("orders", timeout_s=1)

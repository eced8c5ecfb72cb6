"""`Switchboard` sends each request to its shard's owner, before, during and after moves.

`call(key, here, there)` runs `here` if this process owns the shard. Otherwise it runs `there` to
forward the request, and retries if that raises `Misdirected`. The receiver of a forwarded request
uses `owned(key)`, which never forwards. The tests run on a `LocalCluster`, an in-process
coordinator on virtual time.

`Process.call` returns the serving process's name and the epoch. `cluster.cut` drops an executor's
requests to the coordinator, and `cluster.expire` does so for its heartbeats until its lease ends.
Neither stops the forwarding between processes.

`cluster.place({key: executor})` creates shards and moves them to those executors, `cluster.move`
hands one off and waits, and `cluster.declare` only creates them. `executor.owned(key)` returns the
shard's handle, or None while the executor may not act on it.
"""

import asyncio

import pytest

from shard_coordinator import (
    Executor,
    Misdirected,
    Owner,
    Router,
    Shard,
    Switchboard,
    TimedOut,
    Unreachable,
)
from shard_coordinator.testing import LocalCluster


class Process:
    """One process of a service, which handles requests or forwards them to its peers.

    `start_s` is how long it takes to start a shard.
    """

    def __init__(self, cluster, name, peers, start_s=0.0):
        self.cluster, self.name, self.peers, self.start_s = cluster, name, peers, start_s
        self.calls, self.forwarded = 0, 0
        peers[f"{name}:80"] = self

    async def __aenter__(self):
        async def start(_shard):
            await asyncio.sleep(self.start_s)

        async def stop(_shard):
            pass

        common = {"namespace": "test"}
        self.executor = Executor(
            self.cluster.endpoints,
            **common,
            name=self.name,
            address=f"{self.name}:80",
            on_start=start,
            on_stop=stop,
        )
        self.router = Router(self.cluster.endpoints, **common)
        await self.executor.__aenter__()
        await self.router.__aenter__()
        await self.router.ready(timeout_s=5)
        self.switchboard = Switchboard(self.executor, self.router)
        return self

    async def __aexit__(self, *error):
        await self.router.__aexit__(None, None, None)
        await self.executor.__aexit__(None, None, None)

    async def here(self, shard):
        assert shard.may_act()
        self.calls += 1
        return self.name, shard.epoch

    async def there(self, owner):
        self.forwarded += 1
        await asyncio.sleep(0.001)
        peer = self.peers[owner.address]
        return await peer.here(await peer.switchboard.owned(owner.key))

    async def call(self, key, **options):
        """Return the name of the process that served the request, and the epoch."""
        return await self.switchboard.call(key, self.here, self.there, **options)

    async def served_by(self, key, **options):
        """Send a request, and return the name of the process that served it."""
        name, _epoch = await self.call(key, **options)
        return name


@pytest.fixture
async def peers():
    """The test's processes by address, in place of a network."""
    return {}


async def test_a_request_is_handled_locally_or_forwarded(peers):
    async with (
        LocalCluster() as cluster,
        Process(cluster, "a", peers) as a,
        Process(cluster, "b", peers) as b,
    ):
        await cluster.place({"orders": "a", "mail": "b"})
        assert await a.served_by("orders") == await b.served_by("orders") == "a"
        assert await a.served_by("mail") == await b.served_by("mail") == "b"
        assert (a.forwarded, b.forwarded) == (1, 1)
        # `find` returns a local shard's handle, a remote shard's owner, or None.
        assert isinstance(a.switchboard.find("orders"), Shard)
        remote_owner = a.switchboard.find("mail")
        assert isinstance(remote_owner, Owner)
        assert remote_owner.address == "b:80"
        assert a.switchboard.find("new") is None


async def test_an_unknown_shard_is_created(peers):
    async with LocalCluster() as cluster, Process(cluster, "a", peers) as a:
        assert await a.served_by("new") == "a"


async def test_no_call_is_lost_while_shards_move(peers):
    """Every request is handled by the current owner, under the current epoch."""
    async with (
        LocalCluster() as cluster,
        Process(cluster, "a", peers, start_s=0.05) as a,
        Process(cluster, "b", peers, start_s=0.05) as b,
        Process(cluster, "c", peers) as c,
    ):
        cluster.wire.latency_s = 0.002
        await cluster.place({"orders": "a"})
        responses = []

        async def keep_asking(process):
            for _ in range(100):
                responses.append(await process.call("orders"))
                await asyncio.sleep(0.01)

        tasks = [asyncio.create_task(keep_asking(process)) for process in (a, b, c)]
        for target in ("b", "a", "b"):
            await asyncio.sleep(0.2)
            await cluster.move("orders", target)
        await asyncio.gather(*tasks)
        assert len(responses) == 300
        epochs = [epoch for _, epoch in responses]
        # No former owner served a request after its successor had.
        assert epochs == sorted(epochs)
        assert len({name for name, _ in responses}) == 2  # "a" and "b"; "c" only forwards


async def test_a_call_is_served_by_the_new_owner_after_the_old_owners_lease_expires(peers):
    async with (
        LocalCluster() as cluster,
        Process(cluster, "a", peers) as a,
        Process(cluster, "b", peers) as b,
    ):
        await cluster.place({"orders": "a"})
        lost = asyncio.create_task(cluster.expire("a"))
        await cluster.until(lambda: not a.executor.owned("orders"))
        assert await b.served_by("orders", timeout_s=20) == "b"
        await lost


async def test_a_request_for_an_unserved_shard_times_out(peers):
    async with (
        LocalCluster() as cluster,
        Process(cluster, "a", peers) as a,
        Process(cluster, "b", peers) as b,
    ):
        await cluster.place({"orders": "a"})
        cluster.cut("a")
        await cluster.until(lambda: not a.executor.owned("orders"))
        began_at = cluster.now()
        with pytest.raises((TimedOut, Misdirected)):
            await b.call("orders", timeout_s=0.5)
        assert cluster.now() - began_at < 2
        assert b.forwarded < 40  # retries back off
        cluster.heal("a")


async def test_a_forwarded_request_is_not_forwarded_again(peers):
    async with (
        LocalCluster() as cluster,
        Process(cluster, "a", peers) as a,
        Process(cluster, "b", peers, start_s=0.3) as b,
    ):
        await cluster.place({"orders": "a"})
        with pytest.raises(Misdirected):
            await b.switchboard.owned("orders")
        moved = asyncio.create_task(cluster.move("orders", "b"))
        await cluster.advance(0.1)
        assert b.executor.owned("orders") is None
        # The shard is still starting on "b", so the request waits for it there.
        shard = await b.switchboard.owned("orders", timeout_s=2)
        assert shard.may_act()
        await moved
        assert a.executor.owned("orders") is None


async def test_a_shard_is_not_served_before_its_start_has_ended(peers):
    async with LocalCluster() as cluster, Process(cluster, "a", peers, start_s=0.5) as a:
        await cluster.declare("orders")
        assert cluster.owners() == {"orders": "a"}
        assert a.executor.owned("orders") is None
        assert a.switchboard.find("orders") is None
        began_at = cluster.now()
        assert await a.served_by("orders") == "a"
        assert 0.4 < cluster.now() - began_at < 0.8  # it waited for the 0.5 s start


async def test_a_former_owner_rejects_immediately(peers):
    """Waiting for the shard to return would delay requests in every move."""
    async with (
        LocalCluster() as cluster,
        Process(cluster, "a", peers) as a,
        Process(cluster, "b", peers, start_s=0.3) as b,
    ):
        await cluster.place({"orders": "a"})
        moved = asyncio.create_task(cluster.move("orders", "b"))
        await cluster.until(lambda: not a.executor.owned("orders"))
        began_at = cluster.now()
        with pytest.raises(Misdirected):
            await a.switchboard.owned("orders", timeout_s=5)
        assert cluster.now() == began_at
        assert (await b.switchboard.owned("orders", timeout_s=5)).may_act()
        await moved


async def test_handler_errors_propagate(peers):
    async with LocalCluster() as cluster, Process(cluster, "a", peers) as a:
        await cluster.declare("orders")

        async def breaks(_shard):
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await a.switchboard.call("orders", breaks, a.there)


async def test_a_timeout_says_whether_the_owner_or_the_coordinator_failed(peers):
    async def unreachable(_owner):
        raise Misdirected("connection refused")

    async with (
        LocalCluster() as cluster,
        Process(cluster, "a", peers) as a,
        Process(cluster, "b", peers),
    ):
        await cluster.place({"local": "a", "remote": "b"})
        with pytest.raises(TimedOut, match=r"1 s: its owner 'b' at 'b:80' .*connection refused"):
            await a.switchboard.call("remote", a.here, unreachable, timeout_s=1)
        cluster.down()
        await cluster.advance(20)
        for key in ("local", "remote"):
            with pytest.raises(TimedOut, match="1 s: the coordinator is unreachable"):
                await a.call(key, timeout_s=1)
        with pytest.raises(Unreachable, match=f"coordinator {cluster.url}"):
            await a.call("unknown", timeout_s=1)


async def test_a_timeout_during_a_slow_local_start_says_so(peers):
    async with LocalCluster() as cluster, Process(cluster, "a", peers, start_s=3) as a:
        with pytest.raises(TimedOut, match="1 s: it is assigned to this executor"):
            await a.call("orders", timeout_s=1)

"""Puts the executors and routers of a `LocalCluster` on machines with firewalls between them."""

import asyncio
import itertools

from shard_coordinator.executor.calls import witness
from shard_coordinator.link import in_process, peers
from shard_coordinator.link.call_frames import CALLS_PROTOCOLS
from shard_coordinator.routing import call_links
from tests.client.calls.fleet import Work, work

KEYS = [str(number) for number in range(18)]


class Site:
    """The first letter of an executor's or a router's name is its machine."""

    def __init__(self, fleet, monkeypatch):
        self.fleet, self.cluster, self.operator = fleet, fleet.cluster, fleet.cluster.operator()
        self.routers, self.blocked, self.attempts = {}, set(), []
        self._names = {}  # by address
        monkeypatch.setattr(call_links, "listeners", {})
        for module in (call_links, witness):
            monkeypatch.setattr(module, "is_simulated", lambda _address: False)
        for module in (peers, witness):
            monkeypatch.setattr(module, "Dialer", lambda _protocols: _Dialer(self))

    async def start(self, executors, routers):
        """Start them, spread the keys, and let each router call all of them."""
        names = executors.split()
        for name in names:
            await self.add(name)
            await self.cluster.advance(0.7)  # so that the heartbeats are spread out
        await self.cluster.place(dict(zip(KEYS, itertools.cycle(names))))
        for name in routers.split():
            assert not await self.failing(name)

    async def add(self, name):
        executor = await self.fleet.add(name, host=name[0])
        executor._membership.calls.port._witness._dialer.name = name
        self._names[executor._profile.call_address] = name

    async def failing(self, name, keys=KEYS):
        """Return the keys that this router cannot call. It starts at its first use."""
        if name not in self.routers:
            router = self.routers[name] = self.cluster.router()
            await self.fleet.stack.enter_async_context(router)
            await router.ask_many({}, work)
            router._asker._links._dialer.name = name
        requests = dict.fromkeys(keys, Work())
        return list((await self.routers[name].ask_many(requests, work, timeout_s=1)).errors)

    def block(self, machines, targets):
        """Drop what these machines send to the ports of those machines or executors."""
        self.blocked.update(itertools.product(machines.split(), targets.split()))

    async def cut_off(self):
        return sorted(row.executor for row in await self.operator.executors("test") if row.cut_off)

    async def cut_off_within(self, seconds):
        """Return all that are cut off at some time."""
        seen = set()
        for _ in range(seconds // 5):
            await self.cluster.advance(5)
            seen.update(await self.cut_off())
        return sorted(seen)

    async def holds(self):
        return [one for one in await self.operator.holds() if one.kind == "unreachable"]

    async def connect(self, source, address):
        target = self._names[address]
        self.attempts.append((source, target))

        def is_blocked():
            return not self.blocked.isdisjoint([(source[0], target), (source[0], target[0])])

        if is_blocked():
            await asyncio.Future()
        wire = await in_process.connect_in_process(address)
        await asyncio.sleep(0)
        write = wire.transport.write
        wire.transport.write = lambda data: is_blocked() or write(data)
        for end in (wire, wire.transport.other.wire):
            end.tls, end.protocol = object(), CALLS_PROTOCOLS[0]
            end.is_to_other_machine = source[0] != target[0]
        return wire


class _Dialer:
    name = ""

    def __init__(self, site):
        self._site = site

    async def connect(self, address):
        return await self._site.connect(self.name, address)

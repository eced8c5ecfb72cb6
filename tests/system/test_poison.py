"""A shard that crashes every executor that starts it is parked, and the fleet recovers.

Four real executor processes run 12 shards. Each exits when it starts a shard that is listed in a
shared file, and `Supervisor` restarts it. The leader cannot see which shard caused a crash, so it
needs several crashes to single one out.
"""

import asyncio
import contextlib

import pytest

from shard_coordinator import Operator
from shard_coordinator.errors import ShardCoordinatorError
from tests.rig.nodes import Nodes
from tests.rig.processes import Processes
from tests.system.worker import WorkerSettings
from tests.waiting import until

NAMESPACE = "work"
NAMES = ("one", "two", "three", "four")
SHARDS = 12
CRASHES_MAX = 8
"""The leader needs five crashes to single out one of 12 shards on 4 executors. The other three
allow for the timing of real processes."""
POLICY = {
    "lease_ttl_s": 4.0,
    "heartbeat_interval_s": 0.4,
    "initial_hold_s": 1.5,
    "balancer": {"mode": "off"},
}

pytestmark = pytest.mark.slow


class Supervisor:
    """Restarts each executor as soon as it exits, and counts the crashes."""

    def __init__(self, folder, processes, urls):
        self._folder = folder
        self._processes = processes
        self._urls = urls
        self.crashes = 0

    def set_poison_shards(self, keys):
        """Make exactly these shards crash the executor that starts them."""
        (self._folder / "poison").write_text(" ".join(keys))

    async def start(self, name):
        settings = WorkerSettings(
            name=name,
            urls=self._urls,
            namespace=NAMESPACE,
            store=str(self._folder / "store.db"),
            events_file=str(self._folder / f"{name}.events"),
            lock_dir=str(self._folder),
            poison_file=str(self._folder / "poison"),
        )
        await self._processes.start(name, settings.command())

    async def keep_running(self, name):
        while True:
            await self.start(name)
            await self._processes.running[name].wait()
            del self._processes.running[name]
            self.crashes += 1


async def wait_until_shards_are_owned(operator, within_s, *, except_keys=()):
    """Return the shards once all except those in `except_keys` are owned."""
    async with asyncio.timeout(within_s):
        while True:
            await asyncio.sleep(0.1)
            with contextlib.suppress(ShardCoordinatorError):
                shards = {shard.key: shard async for shard in operator.shards(NAMESPACE)}
                states = {
                    key: record.state for key, record in shards.items() if key not in except_keys
                }
                if len(shards) == SHARDS and set(states.values()) == {"owned"}:
                    return shards


async def test_shard_that_crashes_executors_is_parked_and_the_fleet_recovers(tmp_path):
    async with Processes(tmp_path) as processes:
        nodes = Nodes(tmp_path, processes)
        operator = Operator(nodes.urls)
        supervisor = Supervisor(tmp_path, processes, nodes.urls)
        supervisor.set_poison_shards([])
        supervising = []
        try:
            await nodes.start_all()
            await operator.create_namespace(
                NAMESPACE, kind="fixed", shard_count=SHARDS, policy=POLICY
            )
            supervising = [asyncio.create_task(supervisor.keep_running(name)) for name in NAMES]
            await wait_until_shards_are_owned(operator, within_s=30)
            assert supervisor.crashes == 0

            # Shard 7 is already running, so move it to make an executor start it.
            supervisor.set_poison_shards(["7"])
            owner = (await operator.shard(NAMESPACE, "7")).executor
            others = [name for name in NAMES if name != owner]
            await operator.move_shard(NAMESPACE, "7", others[0], reason="test")

            async def is_parked():
                return (await operator.shard(NAMESPACE, "7")).state == "parked"

            await until(is_parked, within_s=60.0)
            # By default, the leader parks a shard after no fewer than three crashes.
            assert 3 <= supervisor.crashes <= CRASHES_MAX
            view = await operator.shard(NAMESPACE, "7")
            # `parked` holds the reason, which says that the shard was present at the crashes.
            assert view.parked.startswith("poison: present at")
            # A strike is a failure that the leader counted against the shard.
            assert {strike.kind for strike in view.strikes} == {"crash"}
            crashes = supervisor.crashes
            shards = await wait_until_shards_are_owned(operator, within_s=30, except_keys=["7"])
            assert [key for key, record in shards.items() if record.state == "parked"] == ["7"]

            # Once repaired and unparked, it runs without another crash.
            supervisor.set_poison_shards([])
            await operator.undrain_shard(NAMESPACE, "7", reason="repaired")  # unparks it
            await wait_until_shards_are_owned(operator, within_s=15)
            assert supervisor.crashes == crashes
        finally:
            for task in supervising:
                task.cancel()
            await operator.close()
            await nodes.close_connections()

"""A sample service and its tests, written as a user of the kit would write them.

`test_plugin.py` runs them in a separate pytest. The `shard_cluster` fixture comes from the kit's
plugin, and is an in-process coordinator on virtual time.
"""

from typing import TYPE_CHECKING, Self

import pytest

from shard_coordinator import Executor, Router, Shard
from shard_coordinator.testing import LoneShard, freeze

if TYPE_CHECKING:
    from shard_coordinator.testing import LocalCluster


class Counters:
    """A service that counts per shard, on whichever of its processes owns the shard."""

    def __init__(self, endpoints: list[str], name: str) -> None:
        self.counts: dict[str, int] = {}
        self.shards: dict[str, Shard] = {}
        self._executor = Executor(
            endpoints,
            namespace="counters",
            name=name,
            address=f"{name}:80",
            on_start=self.open,
            on_stop=self.close,
        )

    async def __aenter__(self) -> Self:
        await self._executor.__aenter__()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._executor.__aexit__(None, None, None)

    async def open(self, shard: Shard) -> None:
        self.shards[shard.key] = shard
        self.counts[shard.key] = 0

    def close(self, shard: Shard) -> None:  # a plain function: called in a thread
        del self.shards[shard.key]

    def count(self, key: str) -> int:
        self.shards[key].require_owned()
        self.counts[key] += 1
        return self.counts[key]


def address_of(router: Router, key: str) -> str:
    """Code that only looks up owners."""
    owner = router.owner(key)
    return "nowhere" if owner is None else owner.address


pytestmark = pytest.mark.shard_cluster(namespace="counters")


async def test_a_service_counts_what_it_owns(shard_cluster: LocalCluster) -> None:
    async with Counters(shard_cluster.endpoints, "a") as service:
        await shard_cluster.declare("clicks")
        assert [service.count("clicks"), service.count("clicks")] == [1, 2]


async def test_a_shard_that_moved_is_counted_elsewhere(shard_cluster: LocalCluster) -> None:
    async with (
        Counters(shard_cluster.endpoints, "a") as a,
        Counters(shard_cluster.endpoints, "b") as b,
    ):
        await shard_cluster.place({"clicks": "a"})
        await shard_cluster.move("clicks", to="b")
        assert b.count("clicks") == 1
        assert "clicks" not in a.shards


async def test_an_outage_of_ten_minutes_stops_the_service_and_it_comes_back(
    shard_cluster: LocalCluster,
) -> None:
    async with Counters(shard_cluster.endpoints, "a") as service:
        await shard_cluster.declare("clicks")
        shard_cluster.down()
        await shard_cluster.advance(600)
        assert not service.shards
        shard_cluster.up()
        await shard_cluster.until(lambda: "clicks" in service.shards)


async def test_an_executor_whose_heartbeats_are_lost_loses_its_shard_to_another(
    shard_cluster: LocalCluster,
) -> None:
    async with (
        Counters(shard_cluster.endpoints, "a") as a,
        Counters(shard_cluster.endpoints, "b") as b,
    ):
        await shard_cluster.place({"clicks": "a"})
        # This drops the heartbeats of a until its lease has expired.
        await shard_cluster.expire("a")
        assert "clicks" not in a.shards
        assert "clicks" in b.shards


def test_a_service_can_be_given_a_shard_without_a_cluster() -> None:
    service = Counters(["http://nobody.test"], "a")
    # A `LoneShard` is a shard handle that counts as owned without any coordinator.
    shard = LoneShard("clicks")
    service.shards["clicks"], service.counts["clicks"] = shard, 0
    assert service.count("clicks") == 1


def test_callers_need_no_cluster() -> None:
    # `freeze` builds a router with a fixed table, from executors by shard key.
    router = freeze({"clicks": "a"}, addresses={"a": "10.0.0.1:80"})
    assert address_of(router, "clicks") == "10.0.0.1:80"
    assert address_of(router, "views") == "nowhere"

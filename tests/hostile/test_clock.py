"""A wall clock that runs backwards affects only displayed timestamps.

One real node runs with such a clock. Epochs and event IDs must still increase, and heartbeats,
operator actions and queries must still succeed. Looking up a shard's owner creates and assigns the
shard.
"""

from coordinator.runtime.clock import SystemClock
from tests.api.client import api_client, wait_until_ready
from tests.api.nodes import cluster_settings, running_nodes

HOUR_MS = 3_600_000


class BackwardClock(SystemClock):
    """A wall clock that starts at today's date and goes back an hour on each read."""

    def __init__(self) -> None:
        self._ms = super().wall_ms()

    def wall_ms(self) -> int:
        self._ms -= HOUR_MS
        return self._ms


async def test_backwards_wall_clock_does_not_affect_ownership_actions_or_queries():
    async with (
        running_nodes(*cluster_settings(), clock=BackwardClock()) as (node,),
        api_client(node) as api,
    ):
        await wait_until_ready(api)
        ns_path = await api.create_namespace()
        await api.join(ns_path, "e1")
        await api.join(ns_path, "e2")
        epochs = [(await api.look_up_owner(ns_path, key))["epoch"] for key in "abcd"]
        assert epochs == sorted(set(epochs))  # strictly increasing

        for sequence in range(2, 6):
            assert (await api.heartbeat(ns_path, "e1", sequence)).status == 200
        for verb in ("drain", "undrain", "cordon", "uncordon"):
            response = await api.post(f"{ns_path}/executors/e1/{verb}", {"reason": "odd"})
            assert response.status in {200, 202}, response.raw
        # Complete any handoffs that the drain started.
        await api.acknowledge_releases(ns_path, "e1")

        for path in ("/events", "/balance", "/balance/history", "/executors", "/shards/a"):
            assert (await api.get(ns_path + path)).status == 200, path
        ids = [event["id"] for event in (await api.get(f"{ns_path}/events")).body["events"]]
        assert ids == sorted(ids)
        # The operator actions may have moved shards, but no shard's epoch has fallen.
        for key, first_epoch in zip("abcd", epochs, strict=True):
            assert (await api.look_up_owner(ns_path, key))["epoch"] >= first_epoch
        assert (await api.get("/metrics")).status == 200

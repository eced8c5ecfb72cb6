"""Tests that replicas stay equal while pins expire, and that nodes detect replicas that differ.

In each round of comparison, the nodes hash their state at the same log entry and exchange the
hashes. A node that differs from a majority is outvoted: it stops serving until an operator empties
it.

The tests cause real divergence with the `ExpireActions` entry of earlier releases, which does not
name its pins. A node then expires them in the order of an index, and that order changes when the
node restarts from a snapshot. Log format 3 names the pins. `FORMATS` is what this version can read,
and `OLDER_FORMATS` stands for a version that reads only up to format 2.

From `Fleet`, the cluster inherits `upgrade`, which restarts a node with the given formats, and
`led_by`, which transfers leadership. `store.state.format` is the newest format of any applied
entry. In a node's `comparison`, `matches` says for each peer whether its hash was equal, and
`differing` lists those whose hash was not.
"""

import asyncio
import contextlib
import shutil

import pytest
from msgspec.structs import replace

from coordinator.config.settings import StorageSettings
from coordinator.consensus import TransferFailed
from coordinator.core import commands as c
from coordinator.core.rules import expiry
from coordinator.leader import divergence
from coordinator.store.codec import FORMATS, Formats
from tests.api.client import api_client
from tests.client.cli_run import run_shardctl
from tests.store.encoding import encode_entry
from tests.test_upgrade import ALL_COMMANDS, Fleet, have_same_state
from tests.waiting import until
from tests.windows import close_window

pytestmark = pytest.mark.long

JOBS = "/v1/namespaces/jobs"
OLDER_FORMATS = Formats(dict.fromkeys(ALL_COMMANDS, 1), field_format=2)
HOUR_MS = 3_600_000


class Cluster(Fleet):
    """Three nodes with journals, led by n1, and two executors."""

    def __init__(self, folder):
        super().__init__()
        for name, settings in self.settings.items():
            self.settings[name] = replace(settings, storage=StorageSettings(dir=str(folder / name)))

    async def begin(self, n3_formats=FORMATS):
        """Start the nodes, create the namespace "jobs" and join the executors e1 and e2."""
        for name, formats in (("n1", FORMATS), ("n2", FORMATS), ("n3", n3_formats)):
            await self.start(name, formats)
        for name in self.nodes:
            await self.is_ready(name)
        await self.led_by("n1")
        policy = {"initial_hold_s": 0, "lease_ttl_s": 300}
        assert (
            await self.request("n1", "PUT", JOBS, {"kind": "open", "policy": policy})
        ).status == 201
        await close_window(self.nodes.values(), "jobs")
        async with api_client(self.nodes["n1"]) as caller:
            await caller.join(JOBS, "e1", "e2")
        await self.request("n1", "POST", f"{JOBS}/balance/pause", {})

    def jobs(self, name="n1"):
        """Return a node's replica of the namespace "jobs"."""
        return self.nodes[name].store.state.namespaces["jobs"]

    def comparison(self, name):
        """Return a node's latest round: the hashes in `reports`, and which peers match."""
        return self.nodes[name].store.comparison

    async def import_pins(self, count):
        """Pin shards to e1 for an hour, and return when the pins expire."""
        until_ms = self.jobs().info.created_at_ms + HOUR_MS
        keys = [f"k{number}" for number in reversed(range(count))]
        # The shards run before they get the expiry, or their assignment would reorder the index.
        for fields in ({"pin": "e1"}, {"pin": "e1", "pin_until_ms": until_ms}):
            for start in range(0, count, 500):
                body = {"shards": [{"key": key, **fields} for key in keys[start : start + 500]]}
                assert (await self.request("n1", "POST", f"{JOBS}/import", body)).status == 200
            await until(lambda: len(self.jobs().owned("e1")) == count)
        return until_ms

    async def restart_from_snapshot(self, name, formats=FORMATS):
        """Let a node catch up with n1 and take a snapshot, and restart it with these formats."""
        consensus = self.nodes[name].consensus
        index = self.nodes["n1"].consensus.status().applied_index
        await until(lambda: consensus.status().applied_index >= index)
        consensus.take_snapshot()
        await until(lambda: consensus.status().snapshot_index >= index)
        await self.upgrade(name, formats)

    async def expire_as_released(self, *reloaded):
        """Expire eight pins with the entry of earlier releases, which can make replicas differ.

        The nodes in `reloaded` first restart from a snapshot.
        """
        until_ms = await self.import_pins(count=8)
        for name in reloaded:
            await self.restart_from_snapshot(name)
        await self.led_by("n1")
        command = c.ExpireActions(namespace="jobs", at_ms=until_ms)
        await self.nodes["n1"].consensus.propose(encode_entry(command))

    async def repair(self, name):
        """Follow the runbook: restart the node without its journal, so that it catches up."""
        await self.stop(name)
        shutil.rmtree(self.settings[name].storage.dir)
        await self.start(name, FORMATS)
        await until(lambda: self.leader() and self.comparison(self.leader()).matches.get(name))

    async def agrees(self):
        """Wait until every node has found both peers equal in a new round."""
        rounds = {self.comparison(name).round for name in self.nodes}

        def is_equal(comparison):
            return (
                comparison.round not in rounds
                and len(comparison.reports) == 3
                and not comparison.differing
            )

        await until(lambda: all(is_equal(self.comparison(name)) for name in self.nodes))

    async def check(self):
        """Run `shardctl cluster check`."""
        url = self.settings["n1"].api_url
        return await asyncio.to_thread(run_shardctl, "--endpoints", url, "cluster", "check")

    async def status_of(self, name, path):
        return (await self.request(name, "GET", path)).status


@pytest.fixture
async def cluster(tmp_path):
    created = Cluster(tmp_path)
    try:
        yield created
    finally:
        await asyncio.gather(*(node.stop() for node in created.nodes.values()))


@pytest.fixture
def _frequent_rounds(monkeypatch):
    monkeypatch.setattr(divergence, "POLL_S", 0.05)
    monkeypatch.setattr(divergence, "RETRY_S", 0.2)
    monkeypatch.setattr(divergence, "INTERVAL_S", 1.0)


def set_wall_clock(monkeypatch, at_ms):
    monkeypatch.setattr("tests.clock.StallFreeClock.wall_ms", lambda _self: at_ms)


@pytest.mark.parametrize(
    ("n3_formats", "pins", "expected_format"),
    [
        pytest.param(FORMATS, 6_000, 3, id="all nodes current"),
        pytest.param(OLDER_FORMATS, 1_500, 2, id="one older node"),
    ],
)
async def test_moves_while_pins_expire_keep_the_nodes_equal(
    cluster, monkeypatch, n3_formats, pins, expected_format
):
    """The pins expire in several log entries, and moves are committed between those entries.

    A node refuses to move a pinned shard, so nodes that expired different pins would diverge.
    """
    await cluster.begin(n3_formats)
    until_ms = await cluster.import_pins(pins)
    await cluster.restart_from_snapshot("n3", n3_formats)
    await cluster.led_by("n1")
    store, jobs, moves = cluster.nodes["n1"].store, cluster.jobs(), []

    def move_after_first_batch():
        """Move 20 shards whose pins have just expired, while other pins have yet to."""
        if not moves and 0 < len(jobs.pinned) < pins - 20:
            for key in [key for key in jobs.shards if key not in jobs.pinned][-20:]:
                move = c.MoveShard(namespace="jobs", key=key, target="e2", at_ms=until_ms)
                moves.append(asyncio.create_task(store.execute(move)))

    store.on_change(move_after_first_batch)
    set_wall_clock(monkeypatch, until_ms)
    await until(lambda: not any(cluster.jobs(name).pinned for name in cluster.nodes))
    assert [type(outcome) for outcome in await asyncio.gather(*moves)] == [c.Applied] * 20
    await until(lambda: have_same_state(cluster))
    assert store.state.format == expected_format


@pytest.mark.usefixtures("_frequent_rounds")
async def test_equal_nodes_raise_no_alarm_and_keep_their_format(cluster, caplog):
    await cluster.begin()
    await cluster.request("n1", "POST", f"{JOBS}/shards", {"keys": ["a", "b"]})
    await cluster.agrees()
    await cluster.restart_from_snapshot("n2")
    await cluster.upgrade("n1", FORMATS)
    await cluster.agrees()
    leader = await until(cluster.leader)
    store = cluster.nodes[leader].store
    assert store.state.format == 1  # comparing needs no newer log format
    nodes = (await cluster.request(leader, "GET", "/v1/cluster")).body["nodes"]
    assert [node["has_same_state"] for node in nodes if node["node"] != leader] == [True, True]
    # Comparisons continue after the cluster's ID changes.
    await store.execute(c.RecoverCluster(cluster_id="next", epoch_base=1, at_ms=0))
    await cluster.agrees()
    assert "state_diverged" not in caplog.text


@pytest.mark.usefixtures("_frequent_rounds")
async def test_a_restarted_node_is_compared_before_the_next_interval(cluster, monkeypatch):
    monkeypatch.setattr(divergence, "INTERVAL_S", 3_600.0)
    await cluster.begin()
    await until(lambda: len(cluster.comparison("n1").reports) == 3)
    await cluster.restart_from_snapshot("n3")
    await until(lambda: cluster.comparison("n3").matches == {"n1": True, "n2": True})


@pytest.mark.usefixtures("_frequent_rounds")
async def test_an_outvoted_follower_is_out_of_service_until_repaired(cluster, monkeypatch):
    # Only four of the eight pins expire, and n3 picks other ones than its peers.
    monkeypatch.setattr(expiry, "EXPIRED_MAX", 4)
    await cluster.begin()
    first_id = cluster.nodes["n1"].store.state.cluster_id
    await cluster.expire_as_released("n3")
    await until(lambda: cluster.comparison("n3").is_outvoted)
    assert cluster.jobs("n3").pinned.keys() != cluster.jobs().pinned.keys()

    result = await cluster.check()
    assert result.status == 2  # critical
    assert "n1 and n3 have different states" in result.out
    assert "n3 is outvoted" in result.out
    assert [await cluster.status_of(name, "/readyz") for name in ("n2", "n3")] == [200, 503]
    metrics = (await cluster.request("n3", "GET", "/metrics")).raw
    assert b"state_has_diverged 1.0" in metrics
    assert b"state_is_outvoted 1.0" in metrics

    # Clients may have read wrong records from n3. The leader changes the cluster's ID, once, which
    # makes them read everything again.
    state = cluster.nodes["n1"].store.state
    await until(lambda: state.cluster_id != first_id)
    second_id = state.cluster_id
    # A restart does not clear the verdict, because the journal records it.
    await cluster.stop("n3")
    await cluster.start("n3", FORMATS)
    assert cluster.comparison("n3").is_outvoted
    await until(lambda: cluster.comparison("n3").differing)

    await cluster.repair("n3")
    await cluster.agrees()
    await until(lambda: have_same_state(cluster))
    assert await cluster.status_of("n3", "/readyz") == 200
    assert (await cluster.check()).status != 2
    # Neither n3's restart nor its repair changed the ID again.
    assert state.cluster_id == second_id


@pytest.mark.usefixtures("_frequent_rounds")
async def test_an_outvoted_leader_resigns_and_never_serves_its_own_state(cluster):
    await cluster.begin()
    first_id = cluster.nodes["n1"].store.state.cluster_id
    await cluster.expire_as_released("n2", "n3")  # only the order of the events differs
    await until(lambda: cluster.leader() in ("n2", "n3"))
    assert cluster.comparison("n1").is_outvoted
    await until(lambda: cluster.nodes["n1"].consensus.status().leader == cluster.leader())
    # n1 responds with the new leader's events, not with its own.
    events = [(await cluster.request(name, "GET", f"{JOBS}/events")).body for name in ("n1", "n2")]
    assert events[0] == events[1]

    # With n2 gone, only n1's log has the shard "late", so n1 must win the election. It only
    # replicates its log and transfers leadership, without acting as the leader.
    await cluster.led_by("n2")
    await cluster.stop("n3")
    await cluster.request("n2", "POST", f"{JOBS}/shards", {"keys": ["late"]})
    await cluster.nodes.pop("n2").stop()
    terms_led = cluster.nodes["n1"].store.stats.leaderships
    for path in ("/routing", "/shards/k1/owner", "/executors/e1/assignments?incarnation=e1-a", ""):
        assert await cluster.status_of("n1", JOBS + path) == 503
    await cluster.start("n3", FORMATS)
    await until(lambda: cluster.leader() == "n3")
    assert "late" in cluster.jobs("n3").shards
    # Even a transfer of leadership to n1 does not make it act as the leader.
    with contextlib.suppress(TransferFailed):
        await cluster.nodes["n3"].consensus.transfer_leadership("n1")
    await until(lambda: cluster.leader() == "n3")
    assert cluster.nodes["n1"].store.stats.leaderships == terms_led
    # Only the event history differed, so clients need not read everything again.
    assert cluster.nodes["n3"].store.state.cluster_id == first_id


@pytest.mark.usefixtures("_frequent_rounds")
async def test_three_different_states_all_serve_and_repairs_converge_on_the_leaders(cluster):
    await cluster.begin()
    await until(lambda: have_same_state(cluster))
    # Corrupt a replicated table differently on each follower, so that no two nodes agree.
    for name in ("n2", "n3"):
        cluster.nodes[name].store.state.former[name] = 1.0
    await until(lambda: all(len(cluster.comparison(name).differing) == 2 for name in cluster.nodes))
    # The check is critical, but without a majority no node is outvoted.
    assert (await cluster.check()).status == 2
    for name in cluster.nodes:
        assert await cluster.status_of(name, "/readyz") == 200
        assert await cluster.status_of(name, f"{JOBS}/routing") == 200
    # The repaired n2 copies the leader's state, and the two then outvote n3.
    await cluster.repair("n2")
    await until(lambda: cluster.comparison("n3").is_outvoted)
    await cluster.repair("n3")
    await cluster.agrees()
    await until(lambda: have_same_state(cluster))

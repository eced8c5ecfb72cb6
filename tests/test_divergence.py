"""Tests that replicas stay equal while pins expire, and that nodes detect replicas that differ.

In each round of comparison, the nodes hash their state at the same log entry and exchange the
hashes. A node that differs from a majority is *outvoted*: it stops serving until an operator
empties it.

The tests cause real divergence with a log entry of earlier releases, which does not name the pins
that expire. A node then expires them in the order of an index, and that order changes when the node
restarts from a snapshot. Log format 3 fixes this by naming the pins.

The cluster has the nodes n1 to n3, of which n1 leads at first, and the executors e1 and e2 in the
namespace "jobs". Nodes are started with the log formats that they read: `FORMATS` for this version.
"""

import asyncio
import contextlib

import pytest

from coordinator.consensus import TransferFailed
from coordinator.consensus.patches import withhold_snapshot
from coordinator.core import commands
from coordinator.core.rules import expiry
from coordinator.leader import divergence
from coordinator.store.codec import FORMATS
from tests.diverging_cluster import JOBS, DivergingCluster
from tests.waiting import until

pytestmark = pytest.mark.long

MOVES = 20


@pytest.fixture
async def cluster(tmp_path):
    created = DivergingCluster(tmp_path)
    try:
        yield created
    finally:
        await created.stop_all()


@pytest.fixture
def _frequent_rounds(monkeypatch):
    """Shorten the intervals for fetching hashes, repeating a bad round and starting a regular
    one."""
    monkeypatch.setattr(divergence, "POLL_S", 0.05)
    monkeypatch.setattr(divergence, "RETRY_S", 0.2)
    monkeypatch.setattr(divergence, "INTERVAL_S", 1.0)


def set_wall_clock(monkeypatch, at_ms):
    monkeypatch.setattr("tests.clock.StallFreeClock.wall_ms", lambda _self: at_ms)


@pytest.mark.parametrize(
    ("n3_formats", "pins", "expected_format"),
    [
        # In each case there are more pins than one log entry expires.
        pytest.param(FORMATS, 6_000, 3, id="all nodes current"),
    ],
)
@pytest.mark.usefixtures("_oldest_format")
async def test_moves_while_pins_expire_keep_the_nodes_equal(
    cluster: DivergingCluster, monkeypatch, n3_formats, pins, expected_format
):
    """The pins expire in several log entries, and moves are committed between those entries.

    A node refuses to move a pinned shard, so nodes that expired different pins would diverge.
    """
    await cluster.start_with_two_executors(n3_formats)
    expiry_ms = await cluster.pin_shards_to_e1(count=pins)
    await cluster.restart_from_snapshot("n3", n3_formats)
    await cluster.transfer_leadership_to("n1")
    store = cluster.nodes["n1"].store
    jobs = cluster.jobs_replica("n1")
    moves = []

    def move_after_first_batch():
        """Move shards whose pins have just expired, while other pins have yet to."""
        if not moves and 0 < len(jobs.pinned) < pins - MOVES:
            unpinned = [key for key in jobs.shards if key not in jobs.pinned]
            for key in unpinned[-MOVES:]:
                move = commands.MoveShard(namespace="jobs", key=key, target="e2", at_ms=expiry_ms)
                moves.append(asyncio.create_task(store.execute(move)))

    store.on_change(move_after_first_batch)  # called after each batch of applied entries
    set_wall_clock(monkeypatch, expiry_ms)
    await until(lambda: not any(cluster.jobs_replica(name).pinned for name in cluster.nodes))
    assert [type(outcome) for outcome in await asyncio.gather(*moves)] == [commands.Applied] * MOVES
    await until(cluster.replicas_are_equal)
    # The state records the newest format of any applied entry.
    assert store.state.format == expected_format


@pytest.mark.usefixtures("_frequent_rounds")
@pytest.mark.usefixtures("_oldest_format")
async def test_equal_nodes_raise_no_alarm_and_keep_their_format(cluster: DivergingCluster, caplog):
    await cluster.start_with_two_executors()
    await cluster.request("n1", "POST", f"{JOBS}/shards", {"keys": ["a", "b"]})
    await cluster.wait_for_equal_hashes()
    await cluster.restart_from_snapshot("n2")
    await cluster.restart_node("n1", FORMATS)
    await cluster.wait_for_equal_hashes()
    leader = await until(cluster.leader)
    store = cluster.nodes[leader].store
    assert store.state.format == 1  # comparing needs no newer log format
    nodes = (await cluster.request(leader, "GET", "/v1/cluster")).body["nodes"]
    assert [node["has_same_state"] for node in nodes if node["node"] != leader] == [True, True]
    # Comparisons continue after the cluster's ID changes.
    await store.execute(commands.RecoverCluster(cluster_id="next", epoch_base=1, at_ms=0))
    await cluster.wait_for_equal_hashes()
    assert "state_diverged" not in caplog.text


@pytest.mark.usefixtures("_frequent_rounds")
async def test_a_restarted_node_is_compared_before_the_next_interval(
    cluster: DivergingCluster, monkeypatch
):
    monkeypatch.setattr(divergence, "INTERVAL_S", 3_600.0)
    await cluster.start_with_two_executors()
    # The first round ends when n1 has the hashes of all three nodes.
    await until(lambda: len(cluster.comparison("n1").reports) == 3)
    await cluster.restart_from_snapshot("n3")
    # Long before the next regular round, n3 finds that its hash matches those of both peers.
    await until(lambda: cluster.comparison("n3").matches == {"n1": True, "n2": True})


@pytest.mark.usefixtures("_frequent_rounds")
async def test_an_outvoted_follower_is_out_of_service_until_repaired(
    cluster: DivergingCluster, monkeypatch
):
    # Only four of the eight pins expire, and n3 picks other ones than its peers.
    monkeypatch.setattr(expiry, "EXPIRED_MAX", 4)
    await cluster.start_with_two_executors()
    first_id = cluster.nodes["n1"].store.state.cluster_id
    await cluster.diverge_by_expiring_pins(restarted=["n3"])
    await until(lambda: cluster.comparison("n3").is_outvoted)
    assert cluster.jobs_replica("n3").pinned.keys() != cluster.jobs_replica("n1").pinned.keys()

    result = await cluster.run_cluster_check()
    assert result.status == 2  # critical
    assert "n1 and n3 have different states" in result.out
    assert "n3 is outvoted" in result.out
    assert [await cluster.http_status(name, "/readyz") for name in ("n2", "n3")] == [200, 503]
    metrics = (await cluster.request("n3", "GET", "/metrics")).raw
    assert b"state_has_diverged 1.0" in metrics
    assert b"state_is_outvoted 1.0" in metrics

    # Clients may have read wrong records from n3. The leader changes the cluster's ID, once, which
    # makes them read everything again.
    state = cluster.nodes["n1"].store.state
    await until(lambda: state.cluster_id != first_id)
    second_id = state.cluster_id
    # A restart does not clear the verdict, because the journal records it.
    await cluster.stop_node("n3")
    await cluster.start_node("n3", FORMATS)
    assert cluster.comparison("n3").is_outvoted
    # It takes part in a new round, and again lists peers whose hashes differ from its own.
    await until(lambda: cluster.comparison("n3").differing)

    await cluster.empty_and_restart("n3")
    await cluster.wait_for_equal_hashes()
    await until(cluster.replicas_are_equal)
    assert await cluster.http_status("n3", "/readyz") == 200
    assert (await cluster.run_cluster_check()).status != 2
    # Neither n3's restart nor its repair changed the ID again.
    assert state.cluster_id == second_id


@pytest.mark.usefixtures("_frequent_rounds")
async def test_an_outvoted_leader_resigns_and_never_serves_its_own_state(cluster: DivergingCluster):
    await cluster.start_with_two_executors()
    first_id = cluster.nodes["n1"].store.state.cluster_id
    # All nodes expire the same eight pins, but n1 records their events in another order.
    await cluster.diverge_by_expiring_pins(restarted=["n2", "n3"])
    await until(lambda: cluster.leader() in ("n2", "n3"))
    assert cluster.comparison("n1").is_outvoted
    await until(lambda: cluster.nodes["n1"].consensus.status().leader == cluster.leader())
    # Only the majority compacts its log.
    snapshot_index = cluster.nodes["n1"].consensus.status().snapshot_index
    for _ in range(3):
        await cluster.wait_for_mismatch("n1")
    assert cluster.nodes["n1"].consensus.status().snapshot_index == snapshot_index
    # n1 responds with the new leader's events, not with its own.
    events = [(await cluster.request(name, "GET", f"{JOBS}/events")).body for name in ("n1", "n2")]
    assert events[0] == events[1]

    # With n2 gone, only n1's log has the shard "late", so n1 must win the election. It only
    # replicates its log and transfers leadership, without acting as the leader.
    await cluster.transfer_leadership_to("n2")
    status_of_n1 = cluster.nodes["n1"].consensus.status
    shared_index = status_of_n1().applied_index
    await until(lambda: cluster.nodes["n3"].consensus.status().applied_index >= shared_index)
    await cluster.stop_node("n3")
    await cluster.request("n2", "POST", f"{JOBS}/shards", {"keys": ["late"]})
    # These rounds must not make n1 compact its log, or it would send n3 a snapshot of its state.
    for _ in range(2):
        await cluster.wait_for_mismatch("n1")
    assert status_of_n1().snapshot_index <= shared_index
    await cluster.nodes.pop("n2").stop()  # without a transfer of leadership
    terms_led_by_n1 = cluster.nodes["n1"].store.stats.leaderships
    # n1 serves no read from its own state.
    for path in ("/routing", "/shards/k1/owner", "/executors/e1/assignments?incarnation=e1-a", ""):
        assert await cluster.http_status("n1", JOBS + path) == 503
    await cluster.start_node("n3", FORMATS)
    await until(lambda: cluster.leader() == "n3")
    assert "late" in cluster.jobs_replica("n3").shards
    await cluster.wait_for_mismatch("n1")
    # Even a transfer of leadership to n1 does not make it act as the leader.
    with contextlib.suppress(TransferFailed):
        await cluster.nodes["n3"].consensus.transfer_leadership("n1")
    await until(lambda: cluster.leader() == "n3")
    assert cluster.nodes["n1"].store.stats.leaderships == terms_led_by_n1
    # Only the event history differed, so clients need not read everything again.
    assert cluster.nodes["n3"].store.state.cluster_id == first_id


@pytest.mark.usefixtures("_frequent_rounds")
async def test_three_different_states_all_serve_and_repairs_converge_on_the_leaders_state(
    cluster: DivergingCluster,
):
    await cluster.start_with_two_executors()
    await until(cluster.replicas_are_equal)
    # Corrupt `former`, a replicated table, differently on each follower, so that no two nodes
    # agree.
    for name in ("n2", "n3"):
        cluster.nodes[name].store.state.former[name] = 1.0
    await until(lambda: all(len(cluster.comparison(name).differing) == 2 for name in cluster.nodes))
    # The check is critical, but without a majority no node is outvoted.
    assert (await cluster.run_cluster_check()).status == 2
    for name in cluster.nodes:
        assert await cluster.http_status(name, "/readyz") == 200
        assert await cluster.http_status(name, f"{JOBS}/routing") == 200
    # The repaired n2 copies the leader's state, and the two then outvote n3.
    await cluster.empty_and_restart("n2")
    await until(lambda: cluster.comparison("n3").is_outvoted)
    await cluster.empty_and_restart("n3")
    await cluster.wait_for_equal_hashes()
    await until(cluster.replicas_are_equal)


@pytest.mark.usefixtures("_frequent_rounds")
async def test_a_rolling_restart_leaves_the_damage_on_the_outvoted_node(
    cluster: DivergingCluster, monkeypatch, caplog
):
    monkeypatch.setattr(withhold_snapshot, "DENIAL_S", 0.5)
    await cluster.start_with_two_executors()
    cluster.nodes["n3"].store.state.former["damage"] = 1.0
    await until(lambda: cluster.nodes["n1"].consensus.outvoted_peers == {"n3"})
    assert cluster.nodes["n1"].consensus.plan_transfer() == "n2"
    await cluster.stop_node("n2")
    for key in ("a", "b", "c", "last"):
        await cluster.request("n1", "POST", f"{JOBS}/shards", {"keys": [key]})
    outvoted = cluster.nodes["n3"].consensus
    await until(lambda: "last" in cluster.jobs_replica("n3").shards)
    index = outvoted.status().applied_index
    outvoted.take_snapshot()
    await until(lambda: outvoted.status().snapshot_index >= index)
    await cluster.stop_node("n1")
    await cluster.stop_node("n3")
    await cluster.start_node("n3", FORMATS)
    await cluster.start_node("n2", FORMATS)
    status_of_n2 = cluster.nodes["n2"].consensus.status
    await until(lambda: "outvoted_state_" in caplog.text or status_of_n2().applied_index >= index)
    assert "outvoted_state_withheld node=n3 peer=n2 awaited=n1" in caplog.text
    await cluster.start_node("n1", FORMATS)
    await until(lambda: status_of_n2().applied_index >= index)
    assert "damage" not in cluster.nodes["n2"].store.state.former


@pytest.mark.usefixtures("_frequent_rounds")
async def test_a_stopped_node_decides_a_tie_from_the_log(cluster: DivergingCluster):
    """If the damaged leader compacted its log, n2 would get its state and outvote n3."""
    await cluster.start_with_two_executors()
    await cluster.stop_node("n2")
    cluster.nodes["n1"].store.state.former["damage"] = 1.0
    for _ in range(4):
        await cluster.wait_for_mismatch("n1")
    await cluster.start_node("n2", FORMATS)
    await until(lambda: any(cluster.comparison(name).is_outvoted for name in cluster.nodes))
    assert [name for name in cluster.nodes if cluster.comparison(name).is_outvoted] == ["n1"]


async def test_an_outvoted_leader_offers_the_leadership_only_to_healthy_peers(
    cluster: DivergingCluster, monkeypatch
):
    """Two outvoted nodes would pass it back and forth, and never reach the last resort."""
    monkeypatch.setattr(divergence, "POLL_S", 3_600.0)
    await cluster.start_with_two_executors()
    node, targets = cluster.nodes["n1"], []

    async def refuse(target=None):
        targets.append(target)
        raise TransferFailed("refused")

    monkeypatch.setattr(node.consensus, "transfer_leadership", refuse)
    node.consensus.outvoted_peers = frozenset(["n2"])
    node.store.comparison.is_outvoted = True
    node.leader.resign()
    await until(lambda: len(targets) >= 2)
    assert set(targets) == {"n3"}

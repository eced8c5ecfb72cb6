"""A leader whose heartbeats are all late keeps the leases, and balances by the true loads."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from coordinator.core.ownership.trackers.cluster_restart import RestartGuard
from coordinator.core.tracking import intake
from coordinator.core.tracking.loads.tracker import LoadTracker
from coordinator.core.tracking.reports import ExecutorReports
from coordinator.leader.heartbeats import OVERLOADED_S, Heartbeats
from shard_coordinator.testing import LocalCluster
from shard_coordinator.testing.node import SingleNodeConsensus

LOADS = {"heavy-1": 0.4, "heavy-2": 0.4, "light-1": 0.05, "light-2": 0.05}


@asynccontextmanager
async def uneven_cluster(stopped):
    """Yield a cluster and its two executors, of which the first has both heavy shards."""

    async def on_start(shard):
        shard.set_load(LOADS[shard.key])

    async def on_stop(shard):
        stopped.append(shard.key)

    callbacks = {"on_start": on_start, "on_stop": on_stop}
    async with (
        LocalCluster() as cluster,
        cluster.executor("a", **callbacks) as a,
        cluster.executor("b", **callbacks) as b,
    ):
        await cluster.place({"heavy-1": "a", "heavy-2": "a", "light-1": "b", "light-2": "b"})
        stopped.clear()
        yield cluster, (a, b)


async def turn_on_balancing(cluster):
    async with cluster.operator() as operator:
        await operator.change_policy(cluster.namespace, {"balancer": {"mode": "on"}})


def heavy_counts(executors):
    return [sum(key.startswith("heavy") for key in executor.running()) for executor in executors]


def delay_confirmations(patch, seconds):
    real_confirm = SingleNodeConsensus.confirm_leadership

    async def confirm_slowly(self):
        await asyncio.sleep(seconds)
        return await real_confirm(self)

    patch.setattr(SingleNodeConsensus, "confirm_leadership", confirm_slowly)


def count_calls(patch, owner, name):
    """Return a list that gets the arguments of each call of this method."""
    calls, method = [], getattr(owner, name)

    def record(_self, *arguments):
        calls.append(arguments)
        return method(_self, *arguments)

    patch.setattr(owner, name, record)
    return calls


@pytest.mark.heavy
async def test_leases_last_and_the_heavy_shards_are_separated(monkeypatch):
    stopped, skipped = [], count_calls(monkeypatch, LoadTracker, "skip_report")
    # As during bulk work, the leader asks for every list.
    monkeypatch.setattr(ExecutorReports, "interval_s", lambda *_: 0.0)
    async with uneven_cluster(stopped) as (cluster, executors):
        delay_confirmations(monkeypatch, 0.3)
        await turn_on_balancing(cluster)
        await cluster.advance(360)
        assert len(skipped) > 150
        assert heavy_counts(executors) == [1, 1]
        assert len(stopped) == len(set(stopped)) <= 2  # no lease was lost, and nothing moved back


@pytest.mark.heavy
@pytest.mark.parametrize("late", ["this heartbeat", "older heartbeats"])
async def test_an_overloaded_leader_reads_no_list_and_catches_up_afterwards(monkeypatch, late):
    stopped = []
    async with uneven_cluster(stopped) as (cluster, executors):
        with monkeypatch.context() as overload:
            if late == "this heartbeat":
                delay_confirmations(overload, OVERLOADED_S + 0.1)
            else:
                overload.setattr(SingleNodeConsensus, "confirmation_backlog_s", OVERLOADED_S)
            await cluster.advance(5)
            heartbeats = count_calls(overload, Heartbeats, "try_heartbeat")
            await cluster.advance(60)
        assert len(heartbeats) > 50
        assert all(report.is_list_unread and not report.body.shards for _, report, _ in heartbeats)
        assert stopped == []

        await turn_on_balancing(cluster)
        await cluster.advance(360)
        assert heavy_counts(executors) == [1, 1]
        assert len(stopped) == len(set(stopped)) <= 2


@pytest.mark.heavy
@pytest.mark.parametrize(("limit", "share"), [(1, 1 / 3), (2, 1)])
async def test_a_very_large_namespace_is_balanced_from_every_third_list(monkeypatch, limit, share):
    stopped = []
    monkeypatch.setattr(intake, "LISTED_PER_S_MAX", limit)
    monkeypatch.setattr(ExecutorReports, "interval_s", lambda *_: 0.0)
    async with uneven_cluster(stopped) as (cluster, executors):
        heartbeats = count_calls(monkeypatch, Heartbeats, "try_heartbeat")
        await turn_on_balancing(cluster)
        await cluster.advance(360)
        read = sum(not report.is_list_unread for _, report, _ in heartbeats)
        assert read / len(heartbeats) == pytest.approx(share, abs=0.03)
        assert heavy_counts(executors) == [1, 1]
        assert len(stopped) == len(set(stopped)) <= 2


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("read_s", "share"), [(0.05, 1), (0.15, 1 / 3), (0.55, 1 / 6), (3, 1 / 11)]
)
async def test_lists_that_take_long_to_read_are_read_less_often(monkeypatch, read_s, share):
    stopped, try_heartbeat = [], Heartbeats.try_heartbeat

    def try_slowly(self, *arguments):
        with monkeypatch.context() as patch:
            now, reads = self._clock.monotonic(), count_calls(patch, ExecutorReports, "record")
            patch.setattr(self._clock, "monotonic", lambda: now + read_s * len(reads))
            return try_heartbeat(self, *arguments)

    monkeypatch.setattr(Heartbeats, "try_heartbeat", try_slowly)
    monkeypatch.setattr(ExecutorReports, "interval_s", lambda *_: 0.0)
    async with uneven_cluster(stopped) as (cluster, _):
        heartbeats = count_calls(monkeypatch, Heartbeats, "try_heartbeat")
        await cluster.advance(120)
        read = sum(not report.is_list_unread for _, report, _ in heartbeats)
        assert read / len(heartbeats) == pytest.approx(share, abs=0.03)
        assert stopped == []


async def test_an_overloaded_leader_reads_the_claims_of_a_recovery(monkeypatch):
    stopped = []
    async with uneven_cluster(stopped) as (cluster, executors):
        monkeypatch.setattr(SingleNodeConsensus, "confirmation_backlog_s", OVERLOADED_S)
        heartbeats = count_calls(monkeypatch, Heartbeats, "try_heartbeat")
        await cluster.forget()
        await cluster.advance(5)
        assert heartbeats
        assert not any(report.is_list_unread for _, report, _ in heartbeats)
        await cluster.advance(60)
        assert (heavy_counts(executors), stopped) == ([2, 0], [])


async def test_an_overloaded_leader_reads_the_lists_while_it_checks_its_journal(monkeypatch):
    async with uneven_cluster([]) as (cluster, _):
        monkeypatch.setattr(SingleNodeConsensus, "confirmation_backlog_s", OVERLOADED_S)
        monkeypatch.setattr(RestartGuard, "is_checking", lambda *_: True)
        heartbeats = count_calls(monkeypatch, Heartbeats, "try_heartbeat")
        await cluster.advance(30)
        assert any(report.body.shards for _, report, _ in heartbeats)
        assert not any(report.is_list_unread for _, report, _ in heartbeats)

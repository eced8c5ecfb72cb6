"""`Operator.balance_now`, plan previews and balancer status, on a `LocalCluster` in virtual time.

`balance_now` requests an *urgent* rebalance, and with `wait=True` waits for its end. `balance`
returns the balancer's status, in which `last_pass.stopped` is the reason why it made no further
move. `balance_plan` and `what_if` plan moves without making them. `by` says whether shards are
weighed by load or by count.
"""

import asyncio
import contextlib
from collections import Counter

import pytest

from shard_coordinator import Conflict, TimedOut
from shard_coordinator.testing import LocalCluster
from tests.client.callback_log import noop

NS = "jobs"


@contextlib.asynccontextmanager
async def uneven_cluster(load=None, *, kept=12, **executor_options):
    """Yield a cluster and its operator, with 12 shards on executor "a" and none on "b".

    Each shard reports `load`. Moves run one at a time and a start takes 3 s, so a rebalance can be
    observed in progress. If "a" is full, it has shed all but `kept` shards already.
    """
    policy = {
        # Automatic balancing starts at an imbalance of `start_gap` times the mean, so never here.
        "balancer": {"start_gap": 9.0, "max_in_flight": 1},
        "join_ramp_ratio": 1.0,  # a new executor may take its whole share at once
    }

    async def start(shard):
        await asyncio.sleep(3)
        if load is not None:
            shard.set_load(load)

    async with LocalCluster() as cluster, contextlib.AsyncExitStack() as stack:
        await cluster.create_namespace(NS, shard_count=12, policy=policy)
        # "a" gets and starts every shard before "b" joins.
        for name in ("a", "b"):
            executor = cluster.executor(
                name=name, namespace=NS, on_start=start, on_stop=noop, **executor_options
            )
            await stack.enter_async_context(executor)
            await cluster.advance(25)
        assert shard_counts(cluster) == +Counter(a=kept, b=12 - kept)
        yield cluster, cluster.operator()


def shard_counts(cluster):
    return Counter(cluster.owners(NS).values())


@pytest.mark.heavy
@pytest.mark.parametrize(("load", "by"), [(None, "count"), (40.0, "load")])
async def test_waiting_for_a_rebalance_survives_an_election(load, by):
    async with uneven_cluster(load) as (cluster, operator):
        waiting = asyncio.create_task(operator.balance_now(NS, wait=True))
        await cluster.advance(2)
        before = await operator.balance(NS)
        # In the status, `urgent` says who requested the rebalance.
        assert (before.urgent, before.by) == ("operator", by)
        plan = await operator.balance_plan(NS)
        assert plan.urgent is True
        assert plan.by == by
        await cluster.elect()  # replaces the leader
        # The wait returns the status from the new leader, which has a higher Raft term.
        assert (await waiting).term > before.term
        assert shard_counts(cluster) == {"a": 6, "b": 6}


@pytest.mark.parametrize("mode", ["off", "dry_run"])
async def test_a_rebalance_refused_by_the_mode_does_not_run_when_the_mode_is_switched_on(mode):
    async with uneven_cluster() as (cluster, operator):
        await operator.change_policy(NS, {"balancer": {"mode": mode}})
        with pytest.raises(Conflict, match=rf"{mode}.*balancer\.mode=on"):
            await operator.balance_now(NS)
        await operator.change_policy(NS, {"balancer": {"mode": "on"}})
        await cluster.advance(20)
        assert shard_counts(cluster) == {"a": 12}


async def test_waiting_for_a_rebalance_raises_on_a_timeout_or_a_pause():
    async with uneven_cluster() as (cluster, operator):
        with pytest.raises(TimedOut, match="within 2 s"):
            await operator.balance_now(NS, wait=True, timeout_s=2)
        waiting = asyncio.create_task(operator.balance_now(NS, wait=True))
        await cluster.advance(1)
        await operator.pause_balance(NS, reason="test")
        with pytest.raises(Conflict, match="balance resume"):
            await waiting


async def test_what_if_uses_the_weights_of_the_tried_policy():
    async with uneven_cluster(load=40.0) as (_, operator):
        # Three executors get 4 shards each, so 8 move. Each then has a load of 4 * 40, or a count
        # of 4.
        for by, hottest in (("load", 160), ("count", 4)):
            policy = {"balancer": {"by": by, "start_gap": 0.2}}
            view = await operator.what_if(NS, executors=3, policy=policy)
            assert (view.plan.by, view.plan.urgent, view.plan.moves) == (by, True, 8)
            assert view.plan.after.hottest == pytest.approx(hottest)


@pytest.mark.heavy
async def test_an_even_but_saturated_fleet_is_reported_as_saturated():
    # An executor is *saturated* from 95 % of its capacity. Six shards fill each of these.
    async with uneven_cluster(load=1.0, capacity=6.0, kept=7) as (cluster, operator):
        await operator.balance_now(NS, wait=True)
        # Routine balancing pauses after an overload. Wait until it has made a pass again.
        await cluster.advance(610)
        view = await operator.balance(NS)
        assert (view.saturated, view.last_pass.stopped) == (["a", "b"], "saturated")
        assert (await operator.capacity(NS)).saturated == ["a", "b"]
        holds = [hold.kind for hold in await operator.holds() if hold.namespace == NS]
        assert holds == ["saturated"]


async def test_a_silent_executor_is_marked():
    async with uneven_cluster() as (cluster, operator):
        cluster.cut("b")  # drops its requests
        await cluster.advance(7)
        # Only "b" is silent: it has sent no heartbeat for more than half of its 10 s lease.
        is_silent = {view.executor: view.silent for view in await operator.executors(NS)}
        assert is_silent == {"a": False, "b": True}
        cluster.heal("b")


@pytest.mark.heavy
async def test_water_marks_can_be_previewed_and_then_set():
    # "a" is at 12 % of its capacity, and each of its shards is 1 %.
    async with uneven_cluster(load=1.0, capacity=100.0) as (cluster, operator):
        marks = {"start_gap": 0.2, "high_mark": 0.13, "low_mark": 0.095}
        await operator.change_policy(NS, {"balancer": marks})
        await cluster.advance(20)
        view = await operator.balance(NS)
        assert (shard_counts(cluster), view.last_pass.stopped) == ({"a": 12}, "below_high_mark")
        lower = {"balancer": {"high_mark": 0.11}}
        assert (await operator.what_if(NS, policy=lower)).plan.moves == 3
        await operator.change_policy(NS, lower)
        await cluster.advance(120)
        assert shard_counts(cluster) == {"a": 9, "b": 3}


@pytest.mark.heavy
async def test_a_quiet_fleet_is_explained_and_levelled_only_on_request():
    # An executor is *quiet* up to the utilisation `quiet_mark`, by default 25 %. The balancer takes
    # no load off a quiet executor by itself.
    async with uneven_cluster(load=1.0, capacity=100.0) as (cluster, operator):
        # Restore the default gap. Now only the low utilisation of "a", 12 %, prevents moves.
        await operator.change_policy(NS, {"balancer": {"start_gap": 0.2}})
        await cluster.advance(20)
        view = await operator.balance(NS)
        assert (shard_counts(cluster), view.last_pass.stopped) == ({"a": 12}, "quiet")
        assert [(hold.reason, hold.needs_attention) for hold in view.holds] == [("quiet", False)]
        # A what-if also plans no move, unless a lower `quiet_mark` makes "a" count as busy.
        assert (await operator.what_if(NS, executors=3)).plan.moves == 0
        eager = await operator.what_if(NS, executors=3, policy={"balancer": {"quiet_mark": 0.001}})
        # "a" keeps 4 of its 12 shards.
        assert eager.plan.moves == 8
        # An operator's request evens out even a quiet fleet.
        await operator.balance_now(NS, wait=True)
        assert shard_counts(cluster) == {"a": 6, "b": 6}

"""Fleets with `memory_limit`, in virtual time. See `memory_fleet.py` for what is simulated."""

import asyncio
import contextlib
import itertools
import logging
from types import SimpleNamespace

import pytest

from shard_coordinator import Switchboard
from shard_coordinator.errors import LeaseLost
from shard_coordinator.executor.session import memory_monitor
from tests.api.scraping import Metrics
from tests.client.executor.session.memory_fleet import BASE, MIB, memory_fleet

LIMIT = 180 * MIB
BALANCED = {"balancer": {"mode": "on"}}
WEIGHTS = [5, 20, 9, 16, 12, 13, 7, 18]


@pytest.fixture
def full_fleet(monkeypatch):
    """Three workers at 77 % of their limit, with tenants that differ fourfold."""

    @contextlib.asynccontextmanager
    async def start(limit=LIMIT, count=24, *, loading=None, **options):
        unit = 3 * (0.77 * limit - BASE) / (count * 12.5)
        sizes = {f"t{n:03}": WEIGHTS[(n // 3 + n % 3 * 3) % 8] * unit for n in range(count)}
        loading = loading or {}
        async with memory_fleet(monkeypatch, limit, sizes.get, policy=BALANCED, **loading) as fleet:
            for name in "abc":
                await fleet.start(name, **options)
            await fleet.cluster.declare(*sizes)
            await fleet.cluster.advance(40 + sum(loading.values()))
            assert len(fleet.running) == count
            yield fleet

    return start


async def lose_a_machine(fleet):
    await fleet.lose("a")
    await fleet.cluster.advance(25)
    await fleet.start("d")


async def lose_a_machine_after_an_election(fleet):
    await fleet.cluster.elect()
    await lose_a_machine(fleet)


async def deploy(fleet, **options):
    for name in list(fleet.processes):
        await fleet.stop(name)
        await fleet.cluster.advance(3)
        await fleet.start(f"{name}2", **options)
        await fleet.cluster.advance(10)


async def restart_all(fleet):
    await asyncio.gather(*map(fleet.stop, "abc"))
    for name in "def":
        await fleet.start(name)
        await fleet.cluster.advance(6)


@pytest.mark.heavy
@pytest.mark.parametrize("incident", [lose_a_machine_after_an_election, deploy, restart_all])
@pytest.mark.parametrize(
    ("limit_mib", "count", "loading"),
    [
        (180, 24, {}),
        pytest.param(96, 24, {"loads_after_s": 8}, marks=pytest.mark.long),
        pytest.param(180, 24, {"loads_after_s": 20}, marks=pytest.mark.long),
        pytest.param(8192, 240, {"loads_in_s": 60}, marks=pytest.mark.long),
    ],
)
async def test_a_fleet_that_fits_stays_within_its_limit(
    full_fleet, incident, limit_mib, count, loading
):
    async with full_fleet(limit_mib * MIB, count, loading=loading) as fleet:
        await incident(fleet)
        await fleet.cluster.advance(20 + sum(loading.values()))
        assert len(fleet.running) == count
        assert fleet.peak_ratio < 0.95


async def test_without_the_option_that_fleet_exceeds_its_limit(full_fleet):
    async with full_fleet(memory_limit=None) as fleet:
        await lose_a_machine(fleet)
        assert fleet.peak_ratio > 1


@pytest.mark.long
@pytest.mark.parametrize(("before", "after"), [(None, LIMIT), (LIMIT, None), (LIMIT, 2 * LIMIT)])
async def test_a_deploy_that_changes_the_option_leaves_no_shard_waiting(full_fleet, before, after):
    async with full_fleet(memory_limit=before) as fleet:
        await deploy(fleet, memory_limit=after)
        assert len(fleet.running) == 24


@pytest.mark.long
async def test_a_fleet_at_rest_writes_no_log_entries(full_fleet):
    async with full_fleet() as fleet:
        entries = fleet.log_entries
        for step in range(600):
            fleet.processes["a"].other = step % 3 * MIB  # requests' buffers
            await fleet.cluster.advance(0.5)
        assert fleet.log_entries == entries


@pytest.mark.long
@pytest.mark.parametrize("is_returned", [True, False])
async def test_the_hour_after_a_spike_is_quiet(full_fleet, is_returned):
    async with full_fleet() as fleet:
        fleet.processes["a"].other = 0.18 * LIMIT
        await fleet.cluster.advance(10)
        if is_returned:
            fleet.processes["a"].other = 0
        await fleet.cluster.advance(300)
        entries = fleet.log_entries
        await fleet.cluster.advance(3300)
        assert (fleet.log_entries, len(fleet.running)) == (entries, 24)
        assert len(fleet.stops) <= 4
        await lose_a_machine(fleet)
        await fleet.cluster.advance(20)
        assert len(fleet.running) == 24
        assert fleet.peak_ratio < 1


@pytest.mark.long
async def test_the_memory_of_scheduled_jobs_does_not_move_tenants_again_and_again(full_fleet):
    runs = []

    def add_job(process):
        @process.executor.job(every=60)
        async def report(shard):
            runs.append(shard.key)
            process.other += 10 * MIB
            await asyncio.sleep(3)
            process.other -= 10 * MIB

    async with full_fleet(prepare=add_job, max_concurrent_jobs=2) as fleet:
        await fleet.cluster.advance(300)
        stops, count = len(fleet.stops), len(runs)
        await fleet.cluster.advance(600)
        assert len(fleet.stops) == stops
        assert len(runs) - count == pytest.approx(240, abs=3)
        assert fleet.peak_ratio < 1


# Keys that end early


@pytest.fixture
def web_worker(monkeypatch):
    """One worker, whose keys of 6 MiB are created by requests."""

    @contextlib.asynccontextmanager
    async def start(**options):
        async with memory_fleet(monkeypatch, LIMIT, lambda _key: 6 * MIB) as fleet:
            process = await fleet.start("a", address="a", **{"idle_timeout_s": 600} | options)
            async with fleet.cluster.router() as router:
                board = Switchboard(process.executor, router)

                @contextlib.asynccontextmanager
                async def serving(key):
                    await router.lookup(key, timeout_s=2)
                    try:
                        async with board.serving(key, timeout_s=2) as shard:
                            yield shard
                    except LeaseLost as error:
                        raise AssertionError(f"{key} ended during a request") from error

                yield fleet, serving

    return start


async def crawl(serving, keys):
    for key in keys:
        async with serving(key):
            await asyncio.sleep(0.25)


async def test_a_crawl_ends_the_least_recently_used_keys(web_worker):
    async with web_worker() as (fleet, serving):
        for n in range(30):
            await crawl(serving, [f"d{n:02}", "popular"])
        assert fleet.peak_ratio < 0.85
        assert sorted(fleet.stops) == [f"d{n:02}" for n in range(len(fleet.stops))]
        assert len(fleet.running) >= 12


@pytest.mark.long
async def test_many_keys_that_come_and_go_add_few_log_entries(monkeypatch):
    async def entries(**options):
        async with memory_fleet(monkeypatch, LIMIT, lambda _key: 80_000) as fleet:
            await fleet.start("a", address="a", **options)
            async with fleet.cluster.router() as router:
                for first in range(0, 3000, 25):
                    await asyncio.gather(*(router.lookup(first + n) for n in range(25)))
                    await asyncio.sleep(0.5)
            assert 900 < len(fleet.running) < 1300
            return fleet.log_entries

    without = await entries(memory_limit=None, idle_timeout_s=20)
    assert await entries(idle_timeout_s=600) <= without + 2 * 60  # two a second


async def test_a_key_in_use_never_ends_for_memory(web_worker):
    async with web_worker() as (fleet, serving), contextlib.AsyncExitStack() as requests:
        await crawl(serving, ["unused"])
        for key in "abc":
            await requests.enter_async_context(serving(key))
        await asyncio.sleep(5)
        for step in range(10):
            fleet.processes["a"].other = (120 + step) * MIB
            await asyncio.sleep(1)
        assert (fleet.stops, fleet.running) == (["unused"], set("abc"))
        await crawl(serving, "abc")  # they also admit further requests


async def test_a_key_that_is_used_while_it_waits_for_its_end_stays(web_worker):
    async with web_worker(max_concurrent_callbacks=1) as (fleet, serving):
        await crawl(serving, "abcd")
        await asyncio.sleep(5)
        fleet.stops_in_s, fleet.processes["a"].other = 0.2, 120 * MIB
        await fleet.cluster.until(lambda: fleet.stops)
        async with serving("b"):
            await asyncio.sleep(10)
            assert fleet.running == set("bd")


async def test_keys_end_early_only_with_an_idle_timeout(web_worker):
    async with web_worker(idle_timeout_s=None) as (fleet, serving):
        await crawl(serving, "abc")
        fleet.processes["a"].other = 120 * MIB
        await asyncio.sleep(10)
        assert fleet.running == set("abc")


async def test_min_idle_s_allows_early_ends_but_only_after_that_time(web_worker):
    async with web_worker(idle_timeout_s=None, min_idle_s=15) as (fleet, serving):
        await crawl(serving, "abc")
        fleet.processes["a"].other = 120 * MIB
        await asyncio.sleep(10)
        assert fleet.stops == []
        await fleet.cluster.until(lambda: fleet.stops)


async def test_declared_shards_stay_and_do_not_shield_the_others(web_worker):
    async with web_worker() as (fleet, serving):
        await fleet.cluster.declare(*"abcdef")
        await asyncio.sleep(5)
        await crawl(serving, map(str, range(30)))
        assert fleet.running > set("abcdef")
        assert fleet.peak_ratio < 0.9


async def test_a_shard_that_the_leader_keeps_is_not_offered_again(web_worker, monkeypatch):
    async with web_worker() as (fleet, _):
        retirements, offered = fleet.processes["a"].executor._components.retirements, []

        async def request(acks, *, send=retirements._request):
            offered.extend(ref.key for ref in acks.idle)
            return await send(acks)

        monkeypatch.setattr(retirements, "_request", request)
        await fleet.cluster.declare(*"abcd")
        fleet.processes["a"].other = 80 * MIB
        await asyncio.sleep(20)
        assert (sorted(offered), fleet.running) == (list("abcd"), set("abcd"))


async def test_a_large_growth_does_not_wait_for_a_heartbeat(web_worker):
    async with web_worker() as (fleet, serving):
        await crawl(serving, "a")
        await asyncio.sleep(40)
        process = fleet.processes["a"]
        for grown in (15, 30, 45, 60):
            process.other = grown * MIB
            await asyncio.sleep(0.3)
            assert process.executor._components.runner.held.memory == {"a": (6 + grown) * MIB}
        await asyncio.sleep(2)
        assert (await fleet.cluster.operator().shard("test", "a")).memory == 66 * MIB


# What operators see


async def read_metric(cluster, name, **labels):
    url = f"{cluster.url}/metrics"
    response = await cluster.transport().request("GET", url, headers={}, body=None, timeout_s=5)
    return Metrics(response.body.decode()).value(name, namespace=cluster.namespace, **labels)


async def test_the_ceiling_is_logged_and_has_gauges(web_worker, caplog):
    caplog.set_level(logging.INFO, "shard_coordinator.executor")
    async with web_worker() as (fleet, serving):
        await crawl(serving, "ab")
        await fleet.start("plain", memory_limit=None)
        await asyncio.sleep(40)
        for name, size in (("executor_memory", 12 * MIB), ("executor_memory_ceiling", 113 * MIB)):
            assert await read_metric(fleet.cluster, name, executor="a") == size
            assert await read_metric(fleet.cluster, name, executor="plain") is None
    assert [line for line in caplog.messages if "memory_ceiling" in line] == [
        "memory_ceiling namespace=test ceiling=113Mi limit=180Mi used_at_start=40Mi"
    ]


@pytest.mark.heavy
@pytest.mark.parametrize("policy_ttl_s", [None, 600])
async def test_early_ends_are_counted_apart_and_logged_once_a_minute(
    web_worker, caplog, policy_ttl_s
):
    async with web_worker() as (fleet, serving):
        await fleet.cluster.operator().change_policy("test", {"idle_shard_ttl_s": policy_ttl_s})
        await fleet.cluster.declare("declared")
        await crawl(serving, map(str, range(280)))  # for a little over a minute
        await asyncio.sleep(5)
        early = len(fleet.stops)
        assert early > 250
        await asyncio.sleep(620)
        assert fleet.running == {"declared"}
        assert await read_metric(fleet.cluster, "shards_ended_early_total") == early
        assert await read_metric(fleet.cluster, "shards_ended_total", reason="idle") == 280
    assert caplog.text.count("shards_ended_early") == 2


async def test_an_idle_key_is_not_counted_with_those_that_end_early_beside_it(web_worker):
    async with web_worker(idle_timeout_s=80) as (fleet, serving):  # it sweeps every 10 s
        await crawl(serving, "a")
        await asyncio.sleep(40)
        await crawl(serving, "bc")
        await asyncio.sleep(40)
        assert not fleet.stops
        fleet.processes["a"].other = 120 * MIB
        await asyncio.sleep(2)
        assert fleet.stops == ["a", "b"]
        assert await read_metric(fleet.cluster, "shards_ended_early_total") == 1


# Other units


async def test_set_memory_is_ignored_with_a_warning_for_operators(web_worker, caplog):
    async with web_worker() as (fleet, serving):
        await crawl(serving, "a")
        await asyncio.sleep(40)
        for _ in range(2):
            async with serving("a") as shard:
                shard.set_memory(6)
        await asyncio.sleep(10)
        operator = fleet.cluster.operator()
        assert (await operator.shard("test", "a")).memory == 6 * MIB
        assert "set_memory` is ignored" in str(await operator.balance("test"))
    assert caplog.text.count("set_memory_ignored") == 1


async def test_a_system_that_cannot_measure_runs_without_a_ceiling(monkeypatch, caplog):
    async with memory_fleet(monkeypatch, LIMIT, int) as fleet:
        monkeypatch.setattr(memory_monitor, "process_bytes", itertools.repeat(None).__next__)
        await fleet.start("a")
        await fleet.cluster.declare("1")
        await fleet.cluster.until(lambda: fleet.running)
    assert "memory_limit_ignored" in caplog.text


def test_an_executor_that_replaces_an_evicted_one_keeps_the_ceiling(monkeypatch):
    monkeypatch.setattr(memory_monitor, "_earlier", {})
    monkeypatch.setattr(memory_monitor, "process_bytes", iter([BASE, LIMIT]).__next__)
    evicted, following = (
        memory_monitor.create_monitor(LIMIT, "test", SimpleNamespace(), float, is_simulated=False)
        for _ in range(2)
    )
    assert evicted.ceiling == following.ceiling == 113 * MIB

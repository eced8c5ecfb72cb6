"""The procedures of docs/backup.md are safe in any sequence. `recovery.py` describes the fleet."""

import asyncio
import json
from functools import partial
from unittest.mock import patch

import pytest

from shard_coordinator import errors
from tests.fleet.recovery import HOSTS, LEASE_S, NAMESPACE, Recovery


@pytest.mark.parametrize(
    "seed",
    [
        *(pytest.param(seed, marks=pytest.mark.long) for seed in range(6)),
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(6, 40)),
    ],
)
async def test_drawn_procedures_keep_one_owner_and_every_tenant_running(tmp_path, seed):
    async with Recovery(tmp_path, seed, on_lease_loss=("stop", "continue")[seed % 2]) as recovery:
        await recovery.play(moves=4)


@pytest.mark.slow
async def test_a_large_fleet_with_broken_tenants_switches_back_and_forth(tmp_path):
    recovery = Recovery(tmp_path, tenants=1_500)
    recovery.service.broken.update(recovery.service.tenants[10::20])
    async with recovery:
        for way in ("dns", "replaced", "dns"):
            await recovery.operate()
            await recovery.switch(way, is_planned=False)
            await recovery.check()


@pytest.mark.heavy
@pytest.mark.parametrize("way", ["dns", "replaced"])
async def test_a_switch_back_is_like_the_first_switch(tmp_path, way):
    async with Recovery(tmp_path) as recovery:
        for _ in range(2):
            starts = recovery.service.starts
            await recovery.switch(way)
            await recovery.check()
            assert recovery.service.starts - starts == (0 if way == "dns" else 12)


async def test_only_a_confirmed_restore_makes_the_former_main_a_standby(tmp_path):
    def decline(_):
        raise InterruptedError

    async with Recovery(tmp_path) as recovery:
        await recovery.switch("dns")
        removed, operator = recovery.service.tenants.pop(), recovery.standby.operator()
        await asyncio.sleep(3 * LEASE_S)
        await recovery.save()
        before = await operator.namespace(NAMESPACE)
        listed = (await recovery.restore(dry_run=True)).differences
        with pytest.raises(InterruptedError):
            await recovery.restore(review=decline)
        assert (await operator.namespace(NAMESPACE)).cursor == before.cursor
        assert {one.change: one.count for one in listed if one.is_destructive} == {
            "delete shards": 1,
            "forget the unresponsive executors, and wait as a standby": 3,
        }
        assert any("a run since the backup repeats" in one.change for one in listed)

        await recovery.restore()
        after = await operator.namespace(NAMESPACE)
        assert (after.executors, after.recovering, after.alarms) == (0, True, [])
        with pytest.raises(errors.NotFound):
            await operator.shard(NAMESPACE, removed)


@pytest.mark.heavy
@pytest.mark.parametrize("situation", ["election", "one executor left", "own backup in a hold"])
async def test_a_restore_makes_no_standby_of_a_namespace_in_use(tmp_path, situation):
    async with Recovery(tmp_path) as recovery:
        main, is_own = recovery.main, situation == "own backup in a hold"
        if not is_own:
            await recovery.standby.operator().save_backup(recovery.backup, force=True)
        if situation == "election":
            await main.elect()
        else:
            for name in HOSTS if is_own else HOSTS[1:]:
                main.cut(name)
            await asyncio.sleep(1.5 * LEASE_S)
        owners = main.owners(NAMESPACE)
        await main.operator().restore_backup(recovery.backup, replace=not is_own)
        assert main.owners(NAMESPACE) == owners
        assert not (await main.operator().namespace(NAMESPACE)).recovering


@pytest.mark.long
@pytest.mark.parametrize(
    "saved",
    [{}, {"on_lease_loss": "stop"}, {"lease_ttl_s": 60, "heartbeat_interval_s": 20}],
    ids=["same policy", "stop", "longer lease"],
)
async def test_its_own_backup_never_ends_the_hold_of_a_fleet_that_continues(tmp_path, saved):
    async with Recovery(tmp_path, on_lease_loss="continue") as recovery:
        operator, service = recovery.main.operator(), recovery.service
        policy = (await operator.namespace(NAMESPACE)).policy
        if saved:
            await operator.change_policy(NAMESPACE, saved)
        await operator.pin_shard(NAMESPACE, "t1", "h0", reason="test")
        await operator.drain_host(NAMESPACE, "h1", reason="test")
        await recovery.save()
        await operator.undrain_host(NAMESPACE, "h1")
        live = {name: getattr(policy, name) for name in saved}
        await operator.change_policy(NAMESPACE, {**live, "max_shards": 99})
        await operator.pin_shard(NAMESPACE, "t1", "h1", reason="test")
        await asyncio.sleep(saved.get("lease_ttl_s", LEASE_S))

        async with recovery.fleet_cut_off():
            listed = (await operator.restore_backup(recovery.backup, replace=True)).differences
            assert service.is_complete()
        await recovery.check()
        assert (await operator.namespace(NAMESPACE)).policy == policy
        assert "mass-failure proceed" in listed[-1].items[0]
        assert ([*saved] in [one.items for one in listed]) == bool(saved)

        await operator.restore_backup(recovery.backup, replace=True)
        restored = (await operator.namespace(NAMESPACE)).policy
        assert {name: getattr(restored, name) for name in saved} == saved


@pytest.mark.long
@pytest.mark.parametrize("way", ["dns", "replaced"])
@pytest.mark.parametrize("is_planned", [True, False], ids=["new backup", "own backup"])
async def test_a_fleet_that_continues_switches_back(tmp_path, way, is_planned):
    async with Recovery(tmp_path, on_lease_loss="continue") as recovery:
        await recovery.switch(way)
        await recovery.switch(way, is_planned=is_planned)
        await recovery.check()


def make_no_standby():
    """Act as the last release does below format 7, while a node is down."""
    return patch("coordinator.api.admin.restore._makes_standby", return_value=False)


@pytest.mark.heavy
async def test_a_switch_back_waits_for_a_missing_node(tmp_path):
    async with Recovery(tmp_path) as recovery:
        await recovery.switch("replaced")
        await recovery.save()
        operator = recovery.standby.operator()
        await operator.change_policy(NAMESPACE, {"max_shards": 99})
        with make_no_standby(), pytest.raises(errors.Conflict):
            await recovery.restore(require_standby=True)
        assert (await operator.namespace(NAMESPACE)).policy.max_shards == 99
        await recovery.switch("replaced")
        await recovery.check()


async def test_a_node_that_is_lost_during_the_restore_stops_the_switch(tmp_path):
    async with Recovery(tmp_path) as recovery:
        await recovery.switch("dns")
        with pytest.raises(errors.Conflict, match="may be no standby"):
            await recovery.restore(
                require_standby=True, review=lambda _: recovery.enter_context(make_no_standby())
            )


@pytest.mark.heavy
@pytest.mark.parametrize(("lease_s", "replace"), [(45, False), (45, True), (400, True)])
async def test_a_restore_waits_for_a_new_leader_only_to_make_a_standby(tmp_path, lease_s, replace):
    async with Recovery(tmp_path, tenants=3) as recovery:
        main, operator = recovery.main, recovery.main.operator()
        await operator.change_policy(NAMESPACE, {"lease_ttl_s": lease_s})
        await recovery.save()
        for worker in recovery.service.workers:
            worker.dns.site = None
        await main.elect()
        began_at = main.now()
        await operator.restore_backup(recovery.backup, replace=replace)
        assert main.now() - began_at == pytest.approx(lease_s / 2 if replace else 0, abs=5)
        assert (await operator.namespace(NAMESPACE)).executors == (0 if replace else 3)


async def test_a_fleet_that_restarts_after_a_switch_does_not_wait_for_a_lease(tmp_path):
    async with Recovery(tmp_path) as recovery:
        await recovery.switch("dns")
        service = recovery.service
        await service.stop(service.workers)
        for host in HOSTS:
            service.start(recovery.main, host)
        await recovery.main.until(service.is_complete, within_s=0.9 * LEASE_S)


@pytest.mark.heavy
@pytest.mark.parametrize("lost", ["cluster", "namespace"])
async def test_workers_that_lost_their_leases_still_know_what_ran(tmp_path, monkeypatch, lost):
    monkeypatch.setattr("shard_coordinator.executor.jobs.records._BATCH_MAX", 2)
    async with Recovery(tmp_path) as recovery:
        # The backup does not know that h0 gets some of these tenants.
        await recovery.main.operator().drain_host(NAMESPACE, "h1", reason="test")
        await recovery.check_that_jobs_run()
        await asyncio.sleep(5)
        if lost == "cluster":
            recovery.main.down()
            # The tenants of h0 go to workers that never ran them.
            await recovery.standby.operator().drain_host(NAMESPACE, "h0", reason="test")
        else:
            await recovery.main.operator().delete_namespace(NAMESPACE, force=True)
        await asyncio.sleep(1.5 * LEASE_S)
        assert not recovery.service.running()
        site = recovery.standby if lost == "cluster" else recovery.main
        await site.operator().restore_backup(recovery.backup)
        for worker in recovery.service.workers:
            worker.dns.site = site
        await site.until(recovery.service.is_complete, within_s=3 * LEASE_S)
        await asyncio.sleep(3)
        assert recovery.service.repeated_runs() == []


@pytest.mark.heavy
async def test_an_earlier_owner_that_gets_a_shard_back_repeats_no_failed_run(tmp_path):
    async with Recovery(tmp_path) as recovery:
        service, standby = recovery.service, recovery.standby
        service.failing_jobs.update(service.tenants)
        # h1 keeps its records from before the failed runs, and gets every tenant in the standby.
        await recovery.main.operator().drain_host(NAMESPACE, "h1", reason="test")
        for host in ("h0", "h2"):
            await standby.operator().drain_host(NAMESPACE, host, reason="test")
        await recovery.check_that_jobs_run()
        recovery.main.down()
        await asyncio.sleep(1.5 * LEASE_S)
        for worker in service.workers:
            worker.dns.site = standby
        await standby.until(lambda: [*service.running().values()] == 12 * ["h1"])
        await asyncio.sleep(3)
        assert service.repeated_runs() == []


async def test_a_restore_marks_a_removed_tenant_that_its_pin_would_start_again(tmp_path):
    async with Recovery(tmp_path) as recovery:
        operator = recovery.main.operator()
        await operator.pin_shard(NAMESPACE, "t1", "h0", reason="test")
        await recovery.save()
        await operator.unpin_shard(NAMESPACE, "t1")
        del recovery.service.tenants[1:3]
        await recovery.main.until(lambda: len(recovery.main.owners(NAMESPACE)) == 10)
        listed = (await operator.restore_backup(recovery.backup, dry_run=True)).differences
        assert [one.items for one in listed if one.is_destructive] == [["t1"]]


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("situation", "status", "result"),
    [("healthy", 200, "restored"), ("host is off", 200, "restored"), ("outage", 409, "failing")],
)
async def test_a_restored_drain_is_never_ok_but_stops_only_at_harm(
    tmp_path, situation, status, result
):
    async with Recovery(tmp_path) as recovery:
        operator, service = recovery.standby.operator(), recovery.service
        await operator.drain_host(NAMESPACE, "h0", reason="test")
        await operator.save_backup(recovery.backup, force=True)
        if situation == "outage":
            service.broken.update(service.tenants)
        elif situation == "host is off":
            await service.stop(service.workers[:1])
        await recovery.main.operator().restore_backup(recovery.backup)
        url = f"{recovery.main.url}/v1/hosts/h0"
        get = partial(recovery.main.transport().request, "GET", headers={}, body=None, timeout_s=90)
        assert (await get(f"{url}?wait=60s&strict=true")).status == status
        assert json.loads((await get(url)).body)["result"] == result

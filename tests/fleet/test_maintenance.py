"""The rolling maintenance stops at the first host that harms tenants, and otherwise finishes."""

import asyncio
from dataclasses import replace

import pytest

from shard_coordinator.testing import LocalCluster
from tests.fleet.harness import ORDINARY_FLEET, RepeatableLoop, run_scenario
from tests.fleet.maintenance import MAINTENANCE_S, Maintenance, drain_with_curl, undrain
from tests.fleet.process import NAMESPACE

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.mark.parametrize(
    "seed", [*range(12), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(12, 60))]
)
def test_the_recipe_on_a_drawn_fleet(seed, caplog):
    caplog.set_level("CRITICAL", "shard_coordinator")

    async def main():
        async with LocalCluster(seed=seed, time_limit_s=86_400) as cluster:
            maintenance = Maintenance(cluster, seed)
            return maintenance, await maintenance.run()

    with asyncio.Runner(loop_factory=RepeatableLoop) as runner:
        maintenance, stopped_at = runner.run(main())
    if maintenance.bad_update_for:
        assert len(maintenance.updated) in (1, 2), maintenance
    else:
        harmful = [at for fault, at, _ in maintenance.faults if fault in ("outage", "lost_source")]
        assert stopped_at == min(harmful, default=None)


@pytest.mark.parametrize("tenants", [200, pytest.param(1000, marks=pytest.mark.slow)])
def test_the_recipe_finishes_on_the_ordinary_fleet(tenants):
    async def scenario(fleet):
        await fleet.start_and_warm_up(4)
        for view in await fleet.operator.executors(NAMESPACE):
            assert await drain_with_curl(fleet.cluster, view.host)
            await asyncio.sleep(MAINTENANCE_S)
            assert await drain_with_curl(fleet.cluster, view.host)
            await undrain(fleet.cluster, view.host)

    result = run_scenario(scenario, replace(ORDINARY_FLEET, tenant_count=tenants))
    assert not result.unmet_requirements

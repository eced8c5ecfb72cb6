"""A small, healthy fleet raises no alarm, and a repaired one recovers."""

import asyncio
import json

import pytest

from tests.fleet.lives.play import begin, play
from tests.fleet.lives.promises import Promise
from tests.fleet.lives.spec import Spec, draw
from tests.fleet.lives.worker import NAMESPACE

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", [0, 2, 4, 7])
def test_a_generated_life_keeps_its_promises(seed):
    assert play(draw(seed)) == []


@pytest.mark.parametrize(
    "spec",
    [
        Spec(tenants=3, loads="busy", events="election"),
        Spec(tenants=12, loads="busy", versions=True, pace_s=100, events="blue_green"),
        Spec(events="broken_tenant"),
        Spec(
            seed=1, kind="job", workers=6, tenants=3, loads="idle", every_s=30, events="bad_release"
        ),
    ],
    ids=lambda spec: spec.events,
)
def test_an_ordinary_life_keeps_its_promises(spec):
    assert play(spec) == []


def test_the_judge_notices_an_alarm_and_an_uneven_fleet():
    async def pin_all(fleet, judge):
        await begin(fleet, judge)
        for key in fleet.loads:
            await fleet.operator.pin_shard(NAMESPACE, key, "h0", reason="test")
        await judge.settle()
        judge.check_no_alarm(since=0)
        assert await judge.alerts() == ["Blocked", "Uneven"]
        return {breach.promise for breach in judge.breaches}

    assert play(Spec(loads="busy"), pin_all) == {Promise.NO_ALARM, Promise.RECOVERS}


def test_the_dashboard_draws_a_failing_tenant_on_each_worker_that_tries_it():
    async def break_tenant(fleet, judge):
        await begin(fleet, judge)
        fleet.broken.add(next(iter(fleet.loads)))
        url = f"{fleet.cluster.url}/v1/namespaces/{NAMESPACE}/balance/placement"
        drawn_on = set()
        for _ in range(40):
            await asyncio.sleep(5)
            response = await fleet.cluster.transport().request(
                "GET", url, headers={}, body=None, timeout_s=5
            )
            view = json.loads(response.body)
            cells = sum(len(column["cells"]) for column in view["executors"])
            assert cells == view["shards"] - view["parked"] - view["vacant"]
            drawn_on |= {one["executor"] for one in view["executors"] if one["failing_cells"]}
        return drawn_on

    assert len(play(Spec(workers=2), break_tenant)) == 2


@pytest.mark.parametrize("kind", ["task", "job"])
def test_workers_that_keep_their_names_are_filled_within_a_minute_of_a_rollback(kind):
    async def roll_back(fleet, judge):
        await begin(fleet, judge)
        fleet.release, fleet.broken = 2, {2}
        bad = [await fleet.restart(worker) for worker in fleet.workers[:2]]
        await asyncio.sleep(480)
        assert "backed_off/failed_starts" in judge.samples[-1].alarms
        fleet.release = 1
        for worker in bad:
            await fleet.restart(worker)
        await asyncio.sleep(60)
        assert judge.samples[-1].is_settled

    play(Spec(kind=kind, loads="busy", utilisation=0.2, workers=3, tenants=12), roll_back)


@pytest.mark.parametrize("tenants", [2, 20])
def test_a_second_worker_without_loads_has_its_share_within_two_seconds(tenants):
    async def add_worker(fleet, _judge):
        await fleet.operator.change_policy(NAMESPACE, {"initial_hold_s": 0})
        first = fleet.start()
        await fleet.cluster.until(lambda: len(first.running) == tenants)
        fleet.start()
        await asyncio.sleep(2)
        return fleet.counts()

    assert play(Spec(tenants=tenants), add_worker) == [tenants // 2] * 2

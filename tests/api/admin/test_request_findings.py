"""The placement tells a slow or failing host from a slow or failing tenant."""

import pytest

from tests.api.reported_requests import ReportingFleet, recent, tenants

pytestmark = pytest.mark.asyncio(loop_scope="session")

SLOW, SLOWER = recent(60, 0.8), recent(60, 9.0)
FAILING = recent(60, 0.006, errors=58, error="no table")
HUNG = recent(4, 12.0, running=4, errors=1)
SHARED = {"e1": "h1", "e2": "h1", "e3": "h1", "e4": "h2", "e5": "h2", "e6": "h3"}


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("hosts", "figures", "expected"),
    [
        (None, {}, []),
        (None, {"e1": SLOW, "e2": SLOW, "e3": SLOW}, []),
        (None, {"e1-03": recent(60, 0.05), "e2-03": recent(60, 0.006, errors=1)}, []),
        (None, {"e1-03": SLOW, "e3": recent(60, 1.0)}, ["host h3", "shard e1-03"]),
        (None, {"e2": SLOW, "e3": SLOW, "e3-00": SLOWER}, ["host h2", "host h3", "shard e3-00"]),
        (None, {"e3": FAILING, "e1-03": recent(9, 0.006, errors=1)}, ["host h3", "shard e1-03"]),
        (
            None,
            {"e3": HUNG, "e1-03": FAILING, "e2-03": HUNG},
            ["host h3", "shard e2-03", "shard e1-03"],
        ),
        (SHARED, {"e1": SLOW, "e2": SLOW, "e4": SLOW}, ["executor e4", "host h1"]),
    ],
)
async def test_a_fault_of_many_shards_is_one_finding(api, hosts, figures, expected):
    fleet = await ReportingFleet.create(api, hosts)
    await fleet.report(figures)
    body = (await api.get(f"{fleet.path}/balance/placement")).body
    assert [f"{one['kind']} {one['name']}" for one in body["request_findings"]] == expected
    assert {one["key"] for one in body["requests"]} >= figures.keys() - fleet.hosts.keys()


async def test_findings_beyond_the_limit_are_counted(api):
    fleet = await ReportingFleet.create(api)
    await fleet.report(
        dict.fromkeys(tenants("e1")[:3] + tenants("e2")[:3], SLOW) | {"e3-09": SLOWER}
    )
    body = (await api.get(f"{fleet.path}/balance/placement")).body
    assert [one["name"] for one in body["request_findings"]] == ["e3-09", *tenants("e1")[:3]]
    assert body["request_finding_count"] == 7

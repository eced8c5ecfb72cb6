"""Requests to a namespace whose claim window is open, as after the cluster lost its state.

`is_recovering=True` leaves a new namespace's window open, which lasts for one lease. A surviving
executor claims its running shards in a heartbeat's `shards`, and those that it has already stopped
in `last_held`. The leader *adopts* a claim by assigning the shard to it with a higher epoch.
`not_renewed` lists the shards that the executor's lease no longer covers.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `api.heartbeat` and `api.join` simulate an executor, whose incarnation is
`<executor>-a` by default.
"""

import asyncio

import pytest

from tests.api.client import ApiClient, namespace_name, wait_for_polls
from tests.api.scraping import scrape_metrics

pytestmark = pytest.mark.asyncio(loop_scope="session")

SHORT_LEASE = {"lease_ttl_s": 1.0, "heartbeat_interval_s": 0.4}
LONG_LEASE = {"lease_ttl_s": 30}


async def survivor_heartbeat(
    api: ApiClient, ns_path: str, executor: str, sequence: int = 1, **fields: object
):
    """A heartbeat from an executor that outlived the previous cluster."""
    return await api.heartbeat(ns_path, executor, sequence, joining=False, **fields)


async def lengthen_lease_of_e1(api: ApiClient, ns_path: str) -> None:
    """Give e1 a lease that outlasts the test. The window stays as short as it was."""
    assert (await api.request("PATCH", ns_path, {"policy": LONG_LEASE})).status == 200
    assert (await survivor_heartbeat(api, ns_path, "e1", sequence=2)).status == 200


async def wait_until_window_closes(api: ApiClient, ns_path: str) -> None:
    await api.get_until(ns_path, lambda namespace: not namespace["recovering"])


@pytest.mark.parametrize(
    "path",
    [
        "/routing",
        "/shards/a/owner",
        "/shards/a/owner?create=false",
        "/executors/e1/assignments?incarnation=e1-a",
        "/executors/nobody/assignments?incarnation=x",
    ],
)
async def test_reads_are_rejected_during_the_claim_window(api: ApiClient, path: str):
    ns_path = await api.create_namespace(is_recovering=True)
    await api.join(ns_path, "e1")
    response = await api.get(ns_path + path)
    assert (response.status, response.reason) == (503, "recovering")
    assert response.headers["Retry-After"] == "1"
    assert (await api.get(f"{ns_path}/shards")).body["shards"] == []


async def test_a_long_poll_gets_no_table_from_a_recreated_namespace(api: ApiClient):
    ns_path = await api.create_namespace()
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    poll = asyncio.create_task(api.get(f"{ns_path}/routing?after={cursor}&wait=20s"))
    await wait_for_polls(api, count=1)
    name = namespace_name(ns_path)
    assert (await api.request("DELETE", f"{ns_path}?confirm={name}")).status == 204
    assert (await api.request("PUT", ns_path, {"kind": "open"})).status == 201
    # The reason depends on whether the poll wakes before or after the recreation.
    assert (await poll).reason in {"recovering", "namespace_not_found"}


@pytest.mark.heavy
async def test_claims_are_adopted_before_the_heartbeat_response(api: ApiClient):
    ns_path = await api.create_namespace(is_recovering=True, **SHORT_LEASE)
    response = await survivor_heartbeat(
        api, ns_path, "e1", shards={"a": {"epoch": 7}, "b": {"epoch": 8}}
    )
    assert response.status == 200
    rows = (await api.get(f"{ns_path}/shards")).body["shards"]
    assert [(row["key"], row["executor"], row["state"]) for row in rows] == [
        ("a", "e1", "owned"),
        ("b", "e1", "owned"),
    ]
    assert all(row["epoch"] > 8 for row in rows)
    await lengthen_lease_of_e1(api, ns_path)
    await wait_until_window_closes(api, ns_path)
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e1"
    assignments = await api.get(f"{ns_path}/executors/e1/assignments?incarnation=e1-a")
    assert [assignment["key"] for assignment in assignments.body["assignments"]] == ["a", "b"]
    kinds = [event["kind"] for event in (await api.get(f"{ns_path}/events")).body["events"]]
    assert {"claims_adopted", "claims_closed"} <= set(kinds)


@pytest.mark.heavy
async def test_last_held_shards_are_restored_when_the_window_closes(api: ApiClient):
    ns_path = await api.create_namespace(is_recovering=True, **SHORT_LEASE)
    # `last_held` maps each key to its epoch.
    response = await survivor_heartbeat(api, ns_path, "e1", shards={}, last_held={"a": 7})
    assert response.status == 200
    await lengthen_lease_of_e1(api, ns_path)
    assert (await api.get(f"{ns_path}/shards")).body["shards"] == []
    await wait_until_window_closes(api, ns_path)
    owner = await api.look_up_owner(ns_path, "a")
    assert owner["executor"] == "e1"
    assert owner["epoch"] > 7


async def test_a_large_report_is_adopted_completely(api: ApiClient):
    ns_path = await api.create_namespace(is_recovering=True)
    shards = {f"shard-{number:05}": {"epoch": 7} for number in range(3_000)}
    assert (await survivor_heartbeat(api, ns_path, "e1", shards=shards)).status == 200
    assert (await api.get(ns_path)).body["shards"] == 3_000
    metrics, name = await scrape_metrics(api), namespace_name(ns_path)
    assert metrics.value("claims_total", namespace=name, outcome="adopted") == 3_000
    assert metrics.value("claims_open", namespace=name) == 1  # the window is still open


async def test_a_claim_with_the_largest_possible_epoch_is_rejected(api: ApiClient):
    """No higher epoch exists with which the leader could adopt the claim."""
    ns_path = await api.create_namespace(is_recovering=True)
    response = await survivor_heartbeat(api, ns_path, "e1", shards={"a": {"epoch": 2**53 - 1}})
    assert (response.status, response.reason) == (422, "invalid")
    assert (await api.get(f"{ns_path}/executors")).body["executors"] == []


async def test_newest_claim_wins_and_the_other_is_not_renewed(api: ApiClient):
    ns_path = await api.create_namespace(is_recovering=True)
    claims_of_e1 = {"a": {"epoch": 7}, "b": {"epoch": 7}}
    first = await survivor_heartbeat(api, ns_path, "e1", shards=claims_of_e1)
    assert first.body["not_renewed"] == []
    newer = await survivor_heartbeat(api, ns_path, "e2", shards={"a": {"epoch": 8}})
    assert newer.body["not_renewed"] == []
    repeated = await survivor_heartbeat(api, ns_path, "e1", sequence=2, shards=claims_of_e1)
    assert repeated.body["not_renewed"] == ["a"]
    conflicts = (await api.get(f"{ns_path}/events?kind=claim_conflict")).body["events"]
    # A conflict event names the loser in `executor` and the winner in `target`.
    pairs = {(item["executor"], item["target"], item["shard"]) for item in conflicts}
    assert pairs == {("e1", "e2", "a")}


async def test_unknown_executor_that_neither_joins_nor_claims_counts_as_expired(api: ApiClient):
    ns_path = await api.create_namespace(is_recovering=True)
    response = await survivor_heartbeat(api, ns_path, "e1")
    assert (response.status, response.body["cause"]) == (409, "expired")


async def test_manual_moves_are_rejected_during_the_claim_window(api: ApiClient):
    ns_path = await api.create_namespace(is_recovering=True)
    await survivor_heartbeat(api, ns_path, "e1", shards={"a": {"epoch": 7}})
    await api.join(ns_path, "e2")
    response = await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})
    assert (response.status, response.reason) == (503, "recovering")


async def test_a_second_surviving_incarnation_is_adopted_after_one_with_many_claims(api: ApiClient):
    """Two incarnations of e1 survived. The second reports after the first has claimed 700 shards.

    It inherits those shards in several batches. Its heartbeat must get a response only after the
    last batch, when it is active and its own claim is adopted.
    """
    ns_path = await api.create_namespace(is_recovering=True, **LONG_LEASE)
    first_claims = {f"k{number}": {"epoch": 7} for number in range(700)}
    assert (await survivor_heartbeat(api, ns_path, "e1", shards=first_claims)).status == 200
    successor = await survivor_heartbeat(
        api, ns_path, "e1", incarnation="e1-b", shards={"other": {"epoch": 9}}
    )
    assert successor.status == 200
    assert successor.body["status"] == "active"
    assert successor.body["not_renewed"] == []
    assert (await api.get(f"{ns_path}/shards/other")).body["executor"] == "e1"

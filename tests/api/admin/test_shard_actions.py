"""Operator routes that show, park, pin, move, declare and retire shards.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `create_namespace_with_e1_and_e2` joins two simulated executors on the hosts h1 and h2.
The route `drain` of a shard parks it. To *declare* a shard is to create it without a lookup. A
shard is `releasing` until its owner acknowledges that it has stopped, and status 202 means that an
action is accepted but not finished.
"""

import pytest

from tests.api.client import ApiClient
from tests.api.namespaces import create_namespace_with_e1_and_e2
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_shard_shows_its_assignment_cause(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    shard = (await api.get(f"{ns_path}/shards/a")).body
    assert (shard["state"], shard["executor"], shard["host"]) == ("owned", "e1", "h1")
    # `why` is the cause of the assignment, and `next_why` that of a handoff in progress.
    assert (shard["why"], shard["next_why"], shard["previous"]) == ("placed", None, None)
    await api.post(f"{ns_path}/shards/a/move", {"to": "e2", "reason": "test"})
    await api.acknowledge_releases(ns_path, "e1")
    shard = (await api.get(f"{ns_path}/shards/a")).body
    assert (shard["executor"], shard["why"], shard["previous"]) == ("e2", "operator", "e1")


async def test_a_parked_shard_is_stopped_and_placed_again_when_undrained(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    # A shard's `parked` holds the reason for the park, and is None once it is unparked.
    parking = await api.post(f"{ns_path}/shards/a/drain", {"reason": "poison"})
    assert parking.status == 202
    assert parking.body["state"] == "releasing"
    assert parking.body["parked"] == "poison"
    await api.acknowledge_releases(ns_path, "e1")
    parked = (await api.post(f"{ns_path}/shards/a/drain")).body
    assert (parked["state"], parked["executor"], parked["parked"]) == ("parked", None, "poison")
    await api.post(f"{ns_path}/shards/a/undrain")
    assert (await api.look_up_owner(ns_path, "a"))["state"] == "owned"
    assert (await api.get(f"{ns_path}/shards/a")).body["parked"] is None


async def test_pin_moves_the_shard_and_rejects_other_moves(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    pinned = await api.post(f"{ns_path}/shards/a/pin", {"executor": "e2", "reason": "ssd"})
    assert (pinned.status, pinned.body["pinned"]) == (202, "e2")
    await until(lambda: api.acknowledge_releases(ns_path, "e1"))
    assert (await api.look_up_owner(ns_path, "a"))["executor"] == "e2"
    response = await api.post(f"{ns_path}/shards/a/move", {"to": "e1"})
    assert (response.status, response.reason) == (409, "conflict")
    unpinned = await api.post(f"{ns_path}/shards/a/unpin")
    assert (unpinned.status, unpinned.body["pinned"]) == (200, None)


@pytest.mark.parametrize(
    ("verb", "body"),
    [
        ("drain", {}),
        ("undrain", {}),
        ("unpin", {}),
        ("pin", {"executor": "e1"}),
        ("move", {"to": "e1"}),
    ],
)
async def test_actions_for_an_unknown_shard_are_rejected(
    api: ApiClient, verb: str, body: dict[str, str]
):
    ns_path = await create_namespace_with_e1_and_e2(api)
    response = await api.post(f"{ns_path}/shards/nowhere/{verb}", body)
    assert (response.status, response.reason) == (404, "shard_not_found")


@pytest.mark.parametrize(("verb", "field"), [("pin", "executor"), ("move", "to")])
async def test_an_unknown_malformed_or_missing_target_is_rejected(
    api: ApiClient, verb: str, field: str
):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    response = await api.post(f"{ns_path}/shards/a/{verb}", {field: "e9"})
    assert response.reason == "executor_not_found"
    assert (await api.post(f"{ns_path}/shards/a/{verb}", {field: "-"})).reason == "invalid"
    assert (await api.post(f"{ns_path}/shards/a/{verb}", {})).reason == "invalid"
    assert (await api.request("POST", f"{ns_path}/shards/a/{verb}")).reason == "invalid"


async def test_move_to_a_closed_executor_or_of_a_parked_shard_is_rejected(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    await api.post(f"{ns_path}/executors/e2/cordon")
    assert (await api.post(f"{ns_path}/shards/a/move", {"to": "e2"})).reason == "conflict"
    await api.post(f"{ns_path}/shards/a/drain")
    assert (await api.post(f"{ns_path}/shards/a/move", {"to": "e1"})).reason == "shard_parked"


async def test_move_to_the_current_owner_is_a_no_op(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    response = await api.post(f"{ns_path}/shards/a/move", {"to": "e1"})
    assert (response.status, response.body["state"]) == (200, "owned")


async def test_declaring_counts_only_new_shards(api: ApiClient):
    ns_path = await api.create_namespace()
    first = await api.post(f"{ns_path}/shards", {"keys": ["a", "b", "a"]})
    assert (first.status, first.body["created"], first.body["existing"]) == (201, 2, 0)
    second = await api.post(f"{ns_path}/shards", {"keys": ["b", "c"]})
    assert (second.body["created"], second.body["existing"]) == (1, 1)
    third = await api.post(f"{ns_path}/shards", {"keys": ["b"]})
    assert (third.status, third.body["created"]) == (200, 0)


async def test_declaring_stops_at_the_shard_limit(api: ApiClient):
    ns_path = await api.create_namespace(max_shards=2)
    await api.post(f"{ns_path}/shards", {"keys": ["a", "b"]})
    response = await api.post(f"{ns_path}/shards", {"keys": ["c"]})
    assert (response.status, response.reason) == (429, "quota_exceeded")
    await api.join(ns_path, "e1")
    assert (await api.get(f"{ns_path}/shards/c/owner")).reason == "quota_exceeded"
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 2


@pytest.mark.parametrize("keys", [[], [""], ["a\n"], ["k" * 257], [1], "a", None])
async def test_bad_keys_are_not_declared(api: ApiClient, keys: object):
    ns_path = await api.create_namespace()
    assert (await api.post(f"{ns_path}/shards", {"keys": keys})).reason == "invalid"
    assert (await api.get(f"{ns_path}/shards")).body["total"] == 0


async def test_a_fixed_namespace_rejects_declaring_and_retiring_shards(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=2)
    assert (await api.post(f"{ns_path}/shards", {"keys": ["2"]})).reason == "shard_not_found"
    assert (await api.request("DELETE", f"{ns_path}/shards/1")).reason == "conflict"


async def test_retired_shard_is_deleted_after_release(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])

    # With both executors cordoned, "idle" gets no owner and is deleted at once.
    await api.post(f"{ns_path}/executors/e1/cordon")
    await api.post(f"{ns_path}/executors/e2/cordon")
    await api.post(f"{ns_path}/shards", {"keys": ["idle"]})
    assert (await api.request("DELETE", f"{ns_path}/shards/idle")).status == 204

    # An owned shard is deleted only after its owner has stopped it.
    response = await api.request("DELETE", f"{ns_path}/shards/a")
    assert (response.status, response.body["retiring"]) == (202, True)
    await api.acknowledge_releases(ns_path, "e1")
    assert (await api.get(f"{ns_path}/shards/a")).reason == "shard_not_found"
    assert (await api.request("DELETE", f"{ns_path}/shards/a")).reason == "shard_not_found"

"""The routes that create, list, patch and delete namespaces.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. A namespace's ETag is its policy version, and its cursor is `<cluster ID>:<revision>`.
"""

import pytest

from tests.api.client import ApiClient, namespace_name

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_a_fixed_namespace_has_its_numbered_shards(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=4)
    body = (await api.get(ns_path)).body
    assert (body["kind"], body["shard_count"], body["shards"]) == ("fixed", 4, 4)
    keys = [shard["key"] for shard in (await api.get(f"{ns_path}/shards")).body["shards"]]
    assert keys == ["0", "1", "2", "3"]


async def test_creating_an_existing_namespace_changes_nothing(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=4)
    repeated = await api.request("PUT", ns_path, {"kind": "fixed", "shard_count": 4})
    assert repeated.status == 200
    assert repeated.body["cursor"] == (await api.get(ns_path)).body["cursor"]


@pytest.mark.parametrize("body", [{"kind": "open"}, {"kind": "fixed", "shard_count": 5}])
async def test_creating_a_namespace_again_with_another_kind_or_count_is_rejected(
    api: ApiClient, body: dict[str, object]
):
    ns_path = await api.create_namespace("fixed", shard_count=4)
    response = await api.request("PUT", ns_path, body)
    assert (response.status, response.reason) == (409, "namespace_exists")


@pytest.mark.parametrize(
    ("body", "path"),
    [
        ({"kind": "fixed"}, "shard_count"),
        ({"kind": "open", "shard_count": 3}, "shard_count"),
        ({"kind": "fixed", "shard_count": 0}, "shard_count"),
        ({"kind": "fixed", "shard_count": 1_000_001}, "shard_count"),
        ({"kind": "fixed", "shard_count": True}, "shard_count"),
        ({"kind": "both"}, "kind"),
        ({"kind": "open", "policy": {"lease_ttl_s": 0.1}}, "policy.lease_ttl_s"),
        (
            {"kind": "open", "policy": {"lease_ttl_s": 2, "heartbeat_interval_s": 1.1}},
            "policy.heartbeat_interval_s",
        ),
        # The imbalance at which balancing stops may not exceed the one at which it starts (0.2).
        ({"kind": "open", "policy": {"balancer": {"stop_gap": 0.5}}}, "policy.balancer.stop_gap"),
        ({"kind": "open", "policy": {"balancer": {"mode": "dry"}}}, "policy.balancer.mode"),
        ({"kind": "open", "extra": 1}, "body"),
        ({}, "body"),
    ],
)
async def test_invalid_namespace_reports_the_field(
    api: ApiClient, body: dict[str, object], path: str
):
    response = await api.request("PUT", "/v1/namespaces/never", body)
    assert (response.status, response.reason) == (422, "invalid")
    assert response.invalid_field == path
    assert (await api.get("/v1/namespaces/never")).reason == "namespace_not_found"


async def test_all_namespaces_are_listed_by_name(api: ApiClient):
    created = {namespace_name(await api.create_namespace()) for _ in range(2)}
    names = [view["namespace"] for view in (await api.get("/v1/namespaces")).body["namespaces"]]
    assert created <= set(names)
    assert names == sorted(names)


async def test_a_patch_changes_only_what_it_names(api: ApiClient):
    ns_path = await api.create_namespace(balancer={"start_gap": 0.4})
    response = await api.request("PATCH", ns_path, {"policy": {"balancer": {"mode": "off"}}})
    assert response.status == 200
    assert response.body["policy"]["balancer"]["mode"] == "off"
    assert response.body["policy"]["balancer"]["start_gap"] == 0.4
    assert response.body["policy_version"] == 2


async def test_patch_is_validated_against_unchanged_fields(api: ApiClient):
    ns_path = await api.create_namespace(heartbeat_interval_s=4)
    # The heartbeat interval may be at most half of the lease.
    response = await api.request("PATCH", ns_path, {"policy": {"lease_ttl_s": 7}})
    assert response.invalid_field == "policy.heartbeat_interval_s"


async def test_if_match_guards_a_patch(api: ApiClient):
    ns_path = await api.create_namespace()
    tag = (await api.get(ns_path)).headers["ETag"]
    change = {"policy": {"drain_in_flight": 8}}  # any valid change would do
    first = await api.request("PATCH", ns_path, change, headers={"If-Match": tag})
    assert (first.status, first.headers["ETag"]) == (200, '"2"')
    late = await api.request("PATCH", ns_path, change, headers={"If-Match": tag})
    assert (late.status, late.reason) == (412, "precondition_failed")
    foreign = await api.request("PATCH", ns_path, change, headers={"If-Match": '"abc"'})
    assert foreign.reason == "precondition_failed"
    anything = await api.request("PATCH", ns_path, change, headers={"If-Match": "*"})
    assert anything.status == 200


async def test_deletion_requires_confirmation(api: ApiClient):
    ns_path = await api.create_namespace()
    name = namespace_name(ns_path)
    for query in ("", "?confirm=other"):
        response = await api.request("DELETE", ns_path + query)
        assert response.invalid_field == "confirm"
    assert (await api.request("DELETE", f"{ns_path}?confirm={name}")).status == 204
    assert (await api.get(ns_path)).reason == "namespace_not_found"
    response = await api.request("DELETE", f"{ns_path}?confirm={name}")
    assert response.reason == "namespace_not_found"


async def test_a_namespace_with_executors_is_deleted_by_force_only(api: ApiClient):
    ns_path = await api.create_namespace()
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1")
    response = await api.request("DELETE", f"{ns_path}?confirm={name}")
    assert (response.status, response.reason) == (409, "namespace_not_empty")
    assert (await api.request("DELETE", f"{ns_path}?confirm={name}&force=true")).status == 204


async def test_recreated_namespace_has_higher_revisions(api: ApiClient):
    ns_path = await api.create_namespace()
    name = namespace_name(ns_path)
    await api.post(f"{ns_path}/shards", {"keys": ["a"]})
    before = (await api.get(ns_path)).body["cursor"]
    await api.request("DELETE", f"{ns_path}?confirm={name}")
    after = (await api.request("PUT", ns_path, {"kind": "open"})).body["cursor"]
    assert int(after.partition(":")[2]) > int(before.partition(":")[2])


async def test_invalid_name_is_rejected(api: ApiClient):
    response = await api.request("PUT", "/v1/namespaces/UPPER", {"kind": "open"})
    assert response.invalid_field == "namespace"
    assert (await api.get("/v1/namespaces/UPPER")).reason == "invalid"

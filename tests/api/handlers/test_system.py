"""The health, documentation, metrics and cluster routes.

`api` is a client of a real single-node cluster that keeps its state in memory. `OPENAPI_DOCUMENT`
is the OpenAPI document, `ROUTES` the route table, and `PROBLEMS` the table of error reasons.
"""

import asyncio

import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_text

from coordinator.api.http.problems import PROBLEMS
from coordinator.api.routes import ROUTES
from coordinator.metrics.definitions import METRICS, PREFIX
from tests.api.client import ApiClient, namespace_name, wait_for_polls
from tests.api.responses import OPENAPI_DOCUMENT

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize("path", ["/livez", "/readyz", "/leader"])
async def test_single_node_is_live_ready_and_leader(api: ApiClient, path: str):
    assert (await api.get(path)).raw == b"ok\n"
    for query in ("?verbose", "?verbose=true"):
        verbose = await api.get(path + query)
        assert verbose.text.splitlines()[-1] == "ok"
        assert all(line.startswith("[+] ") for line in verbose.text.splitlines()[:-1])
    assert (await api.request("HEAD", path)).status == 200


@pytest.mark.parametrize("reason", PROBLEMS)
async def test_every_problem_type_has_a_page(api: ApiClient, reason: str):
    response = await api.get(f"/problems/{reason}")
    assert response.status == 200
    assert response.text.startswith(reason)


async def test_an_unknown_problem_has_no_page(api: ApiClient):
    assert (await api.get("/problems/nonsense")).reason == "route_not_found"


async def test_the_document_is_valid_openapi(api: ApiClient):
    served = (await api.get("/openapi.json")).body
    assert served == OPENAPI_DOCUMENT
    OpenAPIV31SpecValidator(served).validate()


async def test_the_document_lists_every_route_with_a_unique_operation_id():
    documented = {
        (method.upper(), path)
        for path, operations in OPENAPI_DOCUMENT["paths"].items()
        for method in operations
    }
    assert documented == {(route.method, route.path) for route in ROUTES}
    names = [op["operationId"] for ops in OPENAPI_DOCUMENT["paths"].values() for op in ops.values()]
    assert len(names) == len(set(names))


async def test_every_route_specific_reason_is_documented():
    documented = " ".join(
        response["description"]
        for operations in OPENAPI_DOCUMENT["paths"].values()
        for operation in operations.values()
        for response in operation["responses"].values()
    )
    # This error belongs to no operation: it is the response to a method that a path lacks.
    assert {reason for reason in PROBLEMS if reason not in documented} == {"method_not_allowed"}


async def test_metrics_are_prometheus_text_and_openmetrics_when_asked_for(api: ApiClient):
    response = await api.get("/metrics")
    assert response.headers["Content-Type"].startswith("text/plain")
    assert list(parse_text(response.text))
    modern = await api.get("/metrics", Accept="application/openmetrics-text; version=1.0.0")
    assert modern.headers["Content-Type"].startswith("application/openmetrics-text")
    assert list(parse_openmetrics(modern.text))


async def scrape_metrics(api: ApiClient) -> dict[tuple[str, tuple[str, ...]], float]:
    """Return each sample's value by its name without the prefix and by its label values."""
    text = (await api.get("/metrics")).text
    return {
        (sample.name.removeprefix(PREFIX), tuple(sample.labels.values())): sample.value
        for family in parse_text(text)
        for sample in family.samples
    }


async def test_metrics_reflect_the_state(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=4)
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1")
    for key in "0123":
        await api.look_up_owner(ns_path, key)
    # Park the shard "0". It is "releasing" until `api.acknowledge_releases` acknowledges its stop
    # for e1.
    await api.post(f"{ns_path}/shards/0/drain")
    before = await scrape_metrics(api)
    assert before["raft_is_leader", ()] == before["raft_has_quorum", ()] == 1
    assert before["executors", (name, "active")] == 1
    assert before["shards", (name, "owned")] == 3
    assert before["shards", (name, "releasing")] == 1
    assert before["shards_unassigned", (name,)] == 0
    await api.acknowledge_releases(ns_path, "e1")
    await api.post(f"{ns_path}/executors/e1/cordon")
    await api.heartbeat(ns_path, "e1", sequence=2)
    after = await scrape_metrics(api)
    assert after["shards", (name, "parked")] == 1
    assert after["executors", (name, "cordoned")] == 1
    assert after["heartbeats_total", ("ok",)] == before["heartbeats_total", ("ok",)] + 1
    route = "/v1/namespaces/{namespace}/executors/{executor}/heartbeat"
    assert any(
        labels[:2] == ("200", route) or labels[:2] == (route, "200")
        for (metric, labels) in after
        if metric == "http_requests_total"
    )


async def test_metrics_match_their_definitions_and_contain_no_shard_keys(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "a-very-unusual-key")
    text = (await api.get("/metrics")).text
    assert "a-very-unusual-key" not in text
    families = {family.name: family for family in parse_text(text)}
    own = {name for name in families if name.startswith(PREFIX)}
    assert own == {PREFIX + name for name in METRICS}
    assert {name for name in families if name not in own} == {
        name for name in families if name.startswith("process_")
    }
    for name, (_, labels) in METRICS.items():
        for sample in families[PREFIX + name].samples:
            assert sample.labels.keys() - {"le"} == set(labels), sample


async def test_open_long_polls_are_counted(api: ApiClient):
    ns_path = await api.create_namespace()
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    poll = asyncio.ensure_future(api.get(f"{ns_path}/routing?after={cursor}&wait=20s"))
    await wait_for_polls(api, count=1)
    assert (await scrape_metrics(api))["watch_waiters", ()] == 1
    await api.join(ns_path, "e1")
    assert (await poll).status == 200
    assert (await scrape_metrics(api))["watch_waiters", ()] == 0


async def test_cluster_status_is_served(api: ApiClient):
    body = (await api.get("/v1/cluster")).body
    assert (body["node"], body["leader"], body["storage"]) == ("n1", "n1", "memory")
    assert body["cluster_id"] == (await api.get("/livez")).headers["X-Cluster-Id"]
    (node,) = body["nodes"]
    assert (node["role"], node["api"]) == ("leader", api.base_url)
    assert body["leader_api"] == api.base_url
    assert body["applied_index"] >= 1


async def test_membership_changes_are_rejected_without_disk_storage(api: ApiClient):
    member = {"node": "n9", "raft": "127.0.0.1:9", "api": "http://127.0.0.1:9"}
    unknown = await api.post("/v1/cluster/members", member)
    assert (unknown.status, unknown.reason) == (409, "conflict")
    assert "set storage.dir on every node" in unknown.body["detail"].lower()
    response = await api.request("DELETE", "/v1/cluster/members/n1")
    assert (response.status, response.reason) == (409, "conflict")


@pytest.mark.parametrize(
    ("member", "path"),
    [
        ({"node": "n1", "api": "127.0.0.1:9"}, "api"),
        ({"node": "n 9", "api": "http://h", "raft": "h:1"}, "node"),
        ({"node": "n9", "api": "http://h", "raft": "h\x01:1"}, "raft"),
        ({"node": "n1", "api": "http://h", "raft": "h"}, "raft"),
        ({"node": "n1", "api": "http://h", "raft": "h:0"}, "raft"),
    ],
)
async def test_member_move_requires_valid_addresses(
    api: ApiClient, member: dict[str, str], path: str
):
    response = await api.post("/v1/cluster/members", member)
    assert (response.status, response.reason) == (422, "invalid")
    assert response.invalid_field == path


async def test_a_member_that_runs_is_not_moved_and_the_formats_are_shown(api: ApiClient):
    member = {"node": "n1", "raft": "127.0.0.1:9", "api": "http://127.0.0.1:9"}
    response = await api.post("/v1/cluster/members", member)
    assert (response.status, response.reason) == (409, "conflict")
    assert "stop it first" in response.body["detail"]
    body = (await api.get("/v1/cluster")).body
    assert body["format"] in {1, 2, 3}  # the newest that the shared node has used so far
    assert body["nodes"][0]["formats"] == [1, 3]  # the oldest and newest log format that it reads


async def test_single_node_cannot_transfer_leadership(api: ApiClient):
    response = await api.post("/v1/cluster/transfer-leadership")
    assert (response.status, response.reason) == (409, "conflict")
    same = await api.post("/v1/cluster/transfer-leadership", {"to": "n1"})
    assert (same.status, same.body["leader"]) == (200, "n1")
    unknown = await api.post("/v1/cluster/transfer-leadership", {"to": "n2"})
    assert unknown.invalid_field == "to"

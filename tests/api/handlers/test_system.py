"""The health, documentation and cluster routes.

`api` is a client of a real single-node cluster, n1, that keeps its state in memory. `ROUTES` is the
route table, and `PROBLEMS` the table of error reasons.

`refusing_address` is a loopback `host:port` on which nothing listens. A POST to
`/v1/cluster/members` adds a node, or *moves* an existing one to new addresses.
"""

import asyncio
from unittest.mock import Mock

import pytest
from openapi_spec_validator import OpenAPIV31SpecValidator

from coordinator.api import app
from coordinator.api.http.problems import PROBLEMS
from coordinator.api.routes import ROUTES
from coordinator.store.codec import FORMATS
from tests.api.client import ApiClient
from tests.api.responses import OPENAPI_DOCUMENT

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize("path", ["/livez", "/readyz", "/leader"])
async def test_single_node_is_live_ready_and_leader(api: ApiClient, path: str):
    assert (await api.get(path)).raw == b"ok\n"
    for query in ("?verbose", "?verbose=true"):
        verbose = await api.get(path + query)
        *checks, verdict = verbose.text.splitlines()
        assert verdict == "ok"
        assert all(check.startswith("[+] ") for check in checks)  # "[-]" marks a failed check
    assert (await api.request("HEAD", path)).status == 200


@pytest.mark.parametrize("reason", PROBLEMS)
async def test_every_problem_type_has_a_page(api: ApiClient, reason: str):
    response = await api.get(f"/problems/{reason}")
    assert response.status == 200
    assert response.text.startswith(reason)


async def test_an_unknown_problem_has_no_page(api: ApiClient):
    assert (await api.get("/problems/nonsense")).reason == "route_not_found"


@pytest.mark.heavy
async def test_the_document_is_valid_openapi(api: ApiClient):
    served = (await api.get("/openapi.json")).body
    assert served == OPENAPI_DOCUMENT
    OpenAPIV31SpecValidator(served).validate()


async def test_requests_share_one_build_of_the_document_and_retry_a_failed_one(monkeypatch):
    build = Mock(side_effect=[OSError("too many open files"), b"{}"])
    monkeypatch.setattr(app, "_document", build)
    document = app._LazyDocument()
    with pytest.raises(OSError, match="open files"):
        await document.get()
    assert await asyncio.gather(document.get(), document.get()) == [b"{}", b"{}"]
    assert build.call_count == 2


async def test_the_document_lists_every_route_with_a_unique_operation_id():
    documented = {
        (method.upper(), path)
        for path, operations in OPENAPI_DOCUMENT["paths"].items()
        for method in operations
    }
    assert documented == {(route.method, route.path) for route in ROUTES}
    names = [
        operation["operationId"]
        for operations in OPENAPI_DOCUMENT["paths"].values()
        for operation in operations.values()
    ]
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


async def test_cluster_status_is_served(api: ApiClient):
    body = (await api.get("/v1/cluster")).body
    assert (body["node"], body["leader"], body["storage"]) == ("n1", "n1", "memory")
    assert body["cluster_id"] == (await api.get("/livez")).headers["X-Cluster-Id"]
    (node,) = body["nodes"]
    assert (node["role"], node["api"]) == ("leader", api.base_url)
    assert body["leader_api"] == api.base_url
    assert body["applied_index"] >= 1


async def test_membership_changes_are_rejected_without_disk_storage(
    api: ApiClient, refusing_address: str
):
    member = {"node": "n9", "raft": refusing_address, "api": f"http://{refusing_address}"}
    addition = await api.post("/v1/cluster/members", member)
    assert (addition.status, addition.reason) == (409, "conflict")
    assert "set storage.dir on every node" in addition.body["detail"].lower()

    response = await api.request("DELETE", "/v1/cluster/members/n1")
    assert (response.status, response.reason) == (409, "conflict")


@pytest.mark.parametrize(
    ("member", "path"),
    [
        ({"node": "n1", "api": "no-scheme:9"}, "api"),
        ({"node": "n 9", "api": "http://h", "raft": "h:1"}, "node"),
        ({"node": "n9", "api": "http://h", "raft": "h\x01:1"}, "raft"),
        ({"node": "n1", "api": "http://h", "raft": "h"}, "raft"),
        ({"node": "n1", "api": "http://h", "raft": "h:0"}, "raft"),
    ],
)
async def test_a_member_requires_a_valid_name_and_valid_addresses(
    api: ApiClient, member: dict[str, str], path: str
):
    response = await api.post("/v1/cluster/members", member)
    assert (response.status, response.reason) == (422, "invalid")
    assert response.invalid_field == path


async def test_a_running_member_is_not_moved(api: ApiClient, refusing_address: str):
    member = {"node": "n1", "raft": refusing_address, "api": f"http://{refusing_address}"}
    response = await api.post("/v1/cluster/members", member)
    assert (response.status, response.reason) == (409, "conflict")
    assert "stop it first" in response.body["detail"]


async def test_cluster_status_shows_the_log_formats(api: ApiClient):
    body = (await api.get("/v1/cluster")).body
    assert body["format"] == FORMATS.newest  # a new cluster uses the newest
    assert body["nodes"][0]["formats"] == [1, FORMATS.newest]  # the oldest and newest that it reads


async def test_single_node_cannot_transfer_leadership(api: ApiClient):
    response = await api.post("/v1/cluster/transfer-leadership")
    assert (response.status, response.reason) == (409, "conflict")
    same = await api.post("/v1/cluster/transfer-leadership", {"to": "n1"})
    assert (same.status, same.body["leader"]) == (200, "n1")
    unknown = await api.post("/v1/cluster/transfer-leadership", {"to": "n2"})
    assert unknown.invalid_field == "to"

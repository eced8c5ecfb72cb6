"""What all operator actions share: dry runs, the recorded actor, and the validation of requests.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `create_namespace_with_e1_and_e2` joins two simulated executors on the hosts h1 and h2.
`response.reason` is the error code of a failed request.
"""

from typing import Any

import pytest

from tests.api.client import ApiClient, namespace_name
from tests.api.namespaces import create_namespace_with_e1_and_e2

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_actions_in_an_unknown_namespace_are_rejected(api: ApiClient):
    for path in ("executors/e/drain", "hosts/h/drain", "shards/a/drain", "balance/pause"):
        response = await api.post(f"/v1/namespaces/nowhere/{path}")
        assert (response.status, response.reason) == (404, "namespace_not_found")
    for path in ("executors", "executors/e", "drains", "drains/d", "shards", "shards/a", "balance"):
        response = await api.get(f"/v1/namespaces/nowhere/{path}")
        assert (response.status, response.reason) == (404, "namespace_not_found")


async def test_an_unknown_executor_or_drain_is_not_found(api: ApiClient):
    ns_path = await api.create_namespace()
    assert (await api.get(f"{ns_path}/executors/e9")).reason == "executor_not_found"
    assert (await api.get(f"{ns_path}/drains/d-9")).reason == "drain_not_found"


async def test_anonymous_actor_must_be_an_ip_address(api: ApiClient):
    ns_path = await api.create_namespace()
    # Without tokens, the actor is the client's address, which a follower forwards in this header.
    result = await api.post(f"{ns_path}/hosts/a/drain", **{"X-Forwarded-Caller": "10.1.2.3"})
    assert result.body["by"] == "10.1.2.3"
    response = await api.post(f"{ns_path}/hosts/b/drain", **{"X-Forwarded-Caller": "root; rm -rf"})
    assert response.body["by"] == "127.0.0.1"


def without_timers(view: dict[str, Any]) -> dict[str, Any]:
    """Remove the fields that change with time alone from a list of executors or shards."""
    tables = [value for value in view.values() if isinstance(value, list)]
    for table in tables:
        for row in table:
            row.pop("heartbeat_age_s", None)
            row.pop("cooldown_left_s", None)
    return view


@pytest.mark.parametrize(
    ("method", "path", "body", "affected_view"),
    [
        ("POST", "/executors/e1/drain", {}, "/drains"),
        ("POST", "/executors/e1/undrain", {}, "/drains"),
        ("POST", "/executors/e1/cordon", {}, "/executors?status=cordoned"),
        ("POST", "/executors/e1/uncordon", {}, "/executors?status=cordoned"),
        ("POST", "/executors/e1/evict", {"force": True}, "/shards"),
        ("POST", "/hosts/h1/drain", {}, "/drains"),
        ("POST", "/hosts/h1/undrain", {}, "/drains"),
        ("POST", "/hosts/h1/cordon", {}, "/executors?status=cordoned"),
        ("POST", "/hosts/h1/uncordon", {}, "/executors?status=cordoned"),
        ("POST", "/shards/a/drain", {}, "/shards"),
        ("POST", "/shards/a/undrain", {}, "/shards"),
        ("POST", "/shards/a/pin", {"executor": "e2"}, "/shards"),
        ("POST", "/shards/a/unpin", {}, "/shards"),
        ("POST", "/shards/a/move", {"to": "e2"}, "/shards"),
        ("POST", "/shards", {"keys": ["z"]}, "/shards"),
        ("DELETE", "/shards/a", None, "/shards"),
        ("POST", "/balance/pause", {}, ""),
        ("POST", "/balance/resume", {}, ""),
        ("PATCH", "", {"policy": {"lease_ttl_s": 30}}, ""),
    ],
)
async def test_dry_run_describes_the_action_and_changes_nothing(
    api: ApiClient, method: str, path: str, body: Any, affected_view: str
):
    """`affected_view` is the path, within the namespace, of what the real action would change."""
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    cursor_before = (await api.get(ns_path)).body["cursor"]
    view_before = without_timers((await api.get(ns_path + affected_view)).body)
    response = await api.request(method, f"{ns_path}{path}?dry_run=true", body)
    assert response.status == 200, response.raw
    assert response.body["dry_run"]
    assert response.body["would"]  # a sentence that describes the action
    assert (await api.get(ns_path)).body["cursor"] == cursor_before
    assert without_timers((await api.get(ns_path + affected_view)).body) == view_before


async def test_a_dry_run_of_a_namespace_action_changes_nothing(api: ApiClient):
    ns_path = await api.create_namespace()
    name = namespace_name(ns_path)
    created = await api.request("PUT", f"{ns_path}-b?dry_run=true", {"kind": "open"})
    assert created.body["creates"]
    assert (await api.get(f"{ns_path}-b")).reason == "namespace_not_found"
    assert (await api.request("DELETE", f"{ns_path}?confirm={name}&dry_run=true")).body["dry_run"]
    assert (await api.get(ns_path)).status == 200


async def test_dry_run_returns_the_same_error_as_the_action(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    for query in ("?dry_run=true", ""):
        response = await api.post(f"{ns_path}/shards/a/move{query}", {"to": "e9"})
        assert response.reason == "executor_not_found", query


async def test_a_malformed_or_misspelled_dry_run_flag_is_rejected(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api, keys_on_e1=["a"])
    assert (await api.post(f"{ns_path}/shards/a/unpin?dry_run=maybe")).reason == "invalid"
    assert (await api.post(f"{ns_path}/shards/a/unpin?dryrun=true")).reason == "invalid"


@pytest.mark.parametrize(
    "data",
    [
        b'{"reason":"a","reason":"b"}',  # a repeated field
        b'{"reason":"' + b"r" * 1025 + b'"}',
        b'{"reason":1}',
        b'{"reason":null}',
        b'{"because":"a"}',
        b"[" * (64 << 10),  # as deep as the size limit of the body allows
        b"[]",
        b"{",
    ],
)
async def test_malformed_action_is_not_applied(api: ApiClient, data: bytes):
    ns_path = await create_namespace_with_e1_and_e2(api)
    response = await api.request("POST", f"{ns_path}/executors/e1/cordon", data=data)
    assert (response.status, response.reason) == (422, "invalid")
    assert (await api.get(f"{ns_path}/executors/e1")).body["status"] == "active"


async def test_a_reason_of_1024_characters_is_kept_whole(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api)
    reason = "ä" * 1024
    response = await api.post(f"{ns_path}/executors/e1/drain", {"reason": reason})
    assert response.body["reason"] == reason


async def test_an_action_without_a_body_takes_the_defaults(api: ApiClient):
    ns_path = await create_namespace_with_e1_and_e2(api)
    assert (await api.request("POST", f"{ns_path}/executors/e1/cordon")).status == 200

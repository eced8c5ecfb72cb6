"""`clean_stops` in an acknowledgement sets `last_stop_was_clean` in the next assignment.

`api` is a client of a real node that the tests share. `api.join` simulates an executor, as the
incarnation `<executor>-a`.
"""

import pytest

from coordinator.api.handlers import acknowledgements
from tests.api.client import ApiClient
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

KEYS = ("a", "b", "c")


async def assignments(api, ns_path, executor):
    path = f"{ns_path}/executors/{executor}/assignments?incarnation={executor}-a"
    return (await api.get(path)).body["assignments"]


async def hand_over(api: ApiClient, build_acks):
    """Move the shards from e1 to e2, and return the keys that e2 is told are clean."""
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.post(f"{ns_path}/shards", {"keys": KEYS})
    for key in KEYS:
        await api.look_up_owner(ns_path, key)
    await api.join(ns_path, "e2")
    for key in KEYS:
        await api.post(f"{ns_path}/shards/{key}/move", {"to": "e2"})
    releases = await assignments(api, ns_path, "e1")
    claims = [{"key": one["key"], "epoch": one["epoch"]} for one in releases]
    body = {"incarnation": "e1-a", "released": claims} | build_acks(claims)
    assert (await api.post(f"{ns_path}/executors/e1/acks", body)).status == 200
    received = await until(lambda: assignments(api, ns_path, "e2"))
    assert [one["key"] for one in received] == [*KEYS]
    return [one["key"] for one in received if one.get("last_stop_was_clean")]


async def test_a_release_alone_is_not_clean(api: ApiClient):
    assert await hand_over(api, lambda _claims: {}) == []


async def test_a_confirmation_counts_unless_its_request_reports_a_failure(api: ApiClient):
    def confirm_two_and_fail_one(claims):
        return {"clean_stops": claims[:2], "failed_stops": [claims[0] | {"cause": "error"}]}

    assert await hand_over(api, confirm_two_and_fail_one) == ["b"]


async def test_confirmations_precede_their_releases_in_a_large_request(api: ApiClient, monkeypatch):
    monkeypatch.setattr(acknowledgements, "ACKS_PER_ENTRY", 1)
    assert await hand_over(api, lambda claims: {"clean_stops": claims[::-1]}) == [*KEYS]

"""A host is drained in all namespaces. In two of the three, h1 has a shard, and h2 has none."""

import asyncio

import pytest

from coordinator.api.admin import drain_checks
from coordinator.api.app import APP_CONTEXT
from coordinator.consensus import ConsensusNode, OutcomeUnknown, ProbeTimeout
from tests.api.client import ready_node_and_client, wait_for_polls
from tests.api.namespaces import build_shard_report, create_namespace_with_e1_and_e2
from tests.waiting import until

DRAIN = "/v1/hosts/h1/drain"


class Site:
    def __init__(self, node, api, paths):
        self.node, self.api, self.paths = node, api, paths

    @property
    def drain_count(self):
        return sum(len(one.drains) for one in self.node.store.state.namespaces.values())

    async def release(self):
        for path in self.paths:
            await until(lambda path=path: self.api.acknowledge_releases(path, "e1"))


@pytest.fixture
async def site():
    async with ready_node_and_client() as (node, api):
        await api.create_namespace()
        yield Site(node, api, [await create_namespace_with_e1_and_e2(api, "a") for _ in range(2)])


async def test_only_an_empty_host_whose_shards_run_gets_200(site, monkeypatch):
    monkeypatch.setattr("coordinator.core.drains.trackers.drained_shards.REGULAR_GAP_RATIO", 0.0)
    api = site.api
    assert (await api.get("/v1/hosts/h1")).body["state"] == "active"
    assert (await api.get("/v1/hosts/h1?wait=0s")).status == 409
    assert (await api.post(f"{DRAIN}?dry_run=true")).body["shards"] == 2
    assert site.drain_count == 0

    first = await api.post(DRAIN)
    assert (first.status, first.body["shards_left"], first.body["warnings"]) == (202, 2, [])
    await site.release()
    empty = await api.post(f"{DRAIN}?wait=0s")
    assert (empty.status, empty.body["shards_starting"], site.drain_count) == (202, 2, 3)
    for path in site.paths:
        for sequence in (2, 3):
            await api.heartbeat(path, "e2", sequence, host="h2")
    assert (await api.get("/v1/hosts/h1?wait=60s")).status == 200

    await create_namespace_with_e1_and_e2(api, "a")  # a new service on the host
    assert (await api.get("/v1/hosts/h1?wait=0s")).status == 409
    await api.post(f"{site.paths[0]}/executors/e1/cordon")
    ended = await api.post("/v1/hosts/h1/undrain")
    assert (ended.body["state"], site.drain_count) == ("active", 0)
    assert "another drain or cordon" in ended.headers["X-Warnings"]


@pytest.mark.parametrize("kind", ["host", "zone"])
async def test_a_heartbeat_that_omits_its_location_does_not_escape_a_drain(site, kind):
    api, path = site.api, site.paths[0]

    async def location_after(**body):
        assert (await api.post(f"{path}/executors/e1/heartbeat", body)).status == 200
        return (await api.get(f"{path}/executors/e1")).body[kind]

    assert await location_after(incarnation="e1-a", sequence=2, **{kind: "new"}) == "new"
    assert await location_after(incarnation="e1-a", sequence=3) == "new"
    drain = await api.post(f"{path}/{kind}s/new/drain")
    assert (drain.status, drain.body["shards_left"]) == (202, 1)
    # The next process with that name may run elsewhere.
    assert await location_after(incarnation="e1-b", sequence=1, joining=True) == ""


async def test_failing_shards_fail_the_request(site, monkeypatch):
    monkeypatch.setattr("coordinator.api.admin.host_waits.SETTLE_S", 0.0)
    api, path = site.api, site.paths[0]
    await api.post(DRAIN)
    await site.release()
    shards = await build_shard_report(api, path, {"a": 1.0})
    failing = {"a": {"count": 2, "for_s": 1.0}}
    await api.heartbeat(path, "e2", 2, host="h2", shards=shards, failing=failing)
    host = await api.get_until(
        "/v1/hosts/h1", lambda one: all(p["drain"]["finished_at"] for p in one["namespaces"])
    )
    assert (host["state"], host["result"], host["shards_failing"]) == ("drained", "failing", 1)
    response = await api.post(f"{DRAIN}?wait=0s")
    assert (response.status, response.body["reason"]) == (409, "drain_failed")


@pytest.mark.parametrize("query", ["", "?dry_run=true"])
async def test_no_drain_begins_if_one_namespace_refuses(site, query):
    await site.api.post(f"{site.paths[1]}/executors/e2/cordon")
    response = await site.api.post(DRAIN + query)
    assert (response.body.get("reason"), site.drain_count) == ("would_overload", 0)
    assert site.paths[1].rpartition("/")[2] in response.body["detail"]


async def test_bad_input_starts_no_drain(site):
    await site.api.post(f"{site.paths[0]}/hosts/H1/drain")  # this does not make the name known
    misspelt = await site.api.post("/v1/hosts/H1/drain")
    assert misspelt.status == 404
    assert "did you mean 'h1'" in misspelt.body["detail"]
    assert (await site.api.post("/v1/hosts/h9/undrain")).status == 404
    assert (await site.api.post(f"{DRAIN}?wait=soon")).status == 422
    assert (await site.api.post(f"{DRAIN}?strict=true")).status == 422
    assert site.drain_count == 1


async def test_a_strict_request_names_a_backed_off_executor(site, monkeypatch):
    monkeypatch.setattr("coordinator.api.admin.host_waits.SETTLE_S", 0.0)
    monkeypatch.setattr("coordinator.core.queries.drains.known_backoffs", lambda *_: ["e1"])
    api, drain = site.api, "/v1/hosts/h2/drain"
    plain = await api.post(f"{drain}?wait=60s", {"expires_in_s": 3600})
    assert (plain.status, plain.body["warnings"]) == (200, [])
    await api.get_until(
        "/v1/hosts/h2", lambda one: all(p["drain"]["finished_at"] for p in one["namespaces"])
    )
    strict = await api.post(f"{drain}?wait=0s&strict=true")
    assert (strict.status, strict.body["reason"]) == (409, "drain_failed")
    assert "executor e1 is backed off" in strict.body["detail"]
    assert "replaces its expiry" in strict.headers["X-Warnings"]
    assert (await api.get("/v1/hosts/h2?wait=0s&strict=true")).status == 409


async def test_a_changed_expiry_gets_a_warning(site):
    await site.api.post(f"{site.paths[0]}/hosts/h1/drain", {"expires_in_s": 3600})
    assert "replaces its expiry (2" in (await site.api.post(DRAIN)).headers["X-Warnings"]
    assert "X-Warnings" not in (await site.api.post(DRAIN)).headers
    expiring = await site.api.post(DRAIN, {"expires_in_s": 60})
    assert "2 other namespaces" in expiring.headers["X-Warnings"]


async def test_a_host_whose_workers_are_gone_is_empty(site):
    for path in site.paths:
        await site.api.post(f"{path}/executors/e2/evict", {"force": True})
    assert (await site.api.post("/v1/hosts/h2/drain?wait=60s")).status == 200


async def test_no_host_is_empty_while_executors_may_still_claim_shards(site):
    await site.api.create_namespace(is_recovering=True, lease_ttl_s=300)
    response = await site.api.post("/v1/hosts/h2/drain?wait=0s")
    assert (response.status, response.body["result"]) == (202, "pending")


async def test_a_namespace_that_is_deleted_during_the_request_is_skipped(site, monkeypatch):
    async def delete_first(*arguments):
        name = site.paths[0].rpartition("/")[2]
        await site.api.request("DELETE", f"{site.paths[0]}?confirm={name}&force=true")
        return await drain_checks.in_turn(*arguments)

    monkeypatch.setattr("coordinator.api.admin.hosts.in_turn", delete_first)
    assert ((await site.api.post(DRAIN)).status, site.drain_count) == (202, 2)


async def test_a_namespace_that_is_deleted_with_its_shards_fails_a_wait(site):
    waiting = asyncio.create_task(site.api.post(f"{DRAIN}?wait=60s"))
    await wait_for_polls(site.api, 1)
    name = site.paths[0].rpartition("/")[2]
    await site.api.request("DELETE", f"{site.paths[0]}?confirm={name}&force=true")
    assert "may still be stopping" in (await waiting).body["detail"]


async def test_a_retry_completes_an_interrupted_request_but_repeats_no_finished_one(site):
    store, key = site.node.store, {"Idempotency-Key": "one"}
    execute = store.execute

    async def lose_outcome(*_, **__):
        store.execute = execute
        raise OutcomeUnknown("an election began")

    store.execute = lose_outcome
    assert (await site.api.post(DRAIN, **key)).status == 504
    assert ((await site.api.post(DRAIN, **key)).status, site.drain_count) == (202, 3)
    await site.api.post("/v1/hosts/h1/undrain")
    assert ((await site.api.post(DRAIN, **key)).status, site.drain_count) == (202, 0)


@pytest.mark.parametrize("other", ["/v1/hosts/h2/drain", "{}/hosts/h2/drain"])
async def test_drains_that_arrive_together_are_checked_one_after_another(site, other):
    assert (await site.api.look_up_owner(site.paths[0], "b"))["executor"] == "e2"
    execute = site.node.store.execute

    async def commit_slowly(entry, **options):
        await asyncio.sleep(0.1)
        return await execute(entry, **options)

    site.node.store.execute = commit_slowly
    paths = [f"{site.paths[0]}/executors/e1/drain", other.format(site.paths[0])]
    responses = await asyncio.gather(*map(site.api.post, paths))
    assert [one.status for one in responses].count(409) == 1


async def test_the_wait_for_other_checks_is_bounded(site, monkeypatch):
    monkeypatch.setattr(drain_checks, "LOCK_TIMEOUT_S", 0.01)
    async with site.node.app[APP_CONTEXT].drain_lock:
        assert (await site.api.post(DRAIN)).status == 429


async def test_a_leader_without_a_quorum_confirms_nothing(site, monkeypatch):
    async def time_out(*_):
        raise ProbeTimeout("no quorum")

    assert (await site.api.post("/v1/hosts/h2/drain?wait=60s")).status == 200
    monkeypatch.setattr(ConsensusNode, "confirm_leadership", time_out)
    assert (await site.api.get("/v1/hosts/h2?wait=0s")).status == 503

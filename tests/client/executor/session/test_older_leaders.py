"""The kit sends no heartbeat field that the leader's release would reject, except `other_work`.

A transport makes the node look like a release, by the OpenAPI document in that release's fixtures.
docs/contributing.md says how to add a field.
"""

import asyncio
import json
from dataclasses import replace
from itertools import chain, repeat
from unittest.mock import AsyncMock

import msgspec
import pytest

from shard_coordinator import Executor, LeaseState, LoadRecorder, protocol
from shard_coordinator.activity import Activity
from shard_coordinator.executor.session.features import FEATURES
from shard_coordinator.testing import LocalCluster
from shard_coordinator.traffic import Traffic
from tests.client.callback_log import noop
from tests.compat.release import VERSIONS, read_fixture

NOT_EXERCISED = {
    *("child_errors", "interrupted", "notice", "wants_probe", "warning"),
    *("failing.*.fence_epoch", "failing.*.worked_before"),
    *("jobs.*.failures.*.is_inherited", "jobs.*.late"),
    *("key_list.declined", "key_list.unlisted", "key_list.updated"),
    *("max_memory", "max_shards"),
    *("other_work", "other_work.count", "other_work.left_s"),
    *("other_work.oldest_s", "other_work.what"),
}
"""Released fields that `run_worker` does not send. Add no new field here."""


def fields_in(value, schema, schemas, path=""):
    """Yield the path of each field of a body, such as `shards.*.load`."""
    for option in options_of(schema, schemas):
        if isinstance(value, list) and "items" in option:
            for item in value:
                yield from fields_in(item, option["items"], schemas, f"{path}*.")
        elif isinstance(value, dict) and "properties" in option:
            for name, item in value.items():
                yield path + name
                yield from fields_in(item, option["properties"][name], schemas, f"{path}{name}.")
        elif isinstance(value, dict) and (inner := option.get("additionalProperties")):
            for item in value.values():
                yield from fields_in(item, inner, schemas, f"{path}*.")


def fields_of(schema, schemas, path=""):
    """Yield the path of each field that a schema allows."""
    for option in options_of(schema, schemas):
        for name, inner in option.get("properties", {}).items():
            yield path + name
            yield from fields_of(inner, schemas, f"{path}{name}.")
        if inner := option.get("additionalProperties") or option.get("items"):
            yield from fields_of(inner, schemas, f"{path}*.")


def options_of(schema, schemas):
    for option in schema.get("anyOf", [schema]):
        yield schemas[option["$ref"].rpartition("/")[2]] if "$ref" in option else option


(KIT_HEARTBEAT,), KIT_SCHEMAS = msgspec.json.schema_components([protocol.Heartbeat])


class ReleaseTransport:
    """Records the heartbeats' fields. After `become`, it treats them as that release does."""

    def __init__(self, cluster):
        self.inner = cluster.transport()
        self.close = self.inner.close
        self.sent, self.rejected = set(), set()
        self._accepted = self._response_fields = None

    def become(self, version):
        schemas = read_fixture("openapi.json", version)["components"]["schemas"]
        self._accepted = set(fields_of(schemas["HeartbeatRequest"], schemas))
        response = schemas.get("HeartbeatResponse") or schemas["HeartbeatAnswer"]
        self._response_fields = response["properties"]

    async def request(self, method, url, *, body, **options):
        if not url.endswith("/heartbeat"):
            return await self.inner.request(method, url, body=body, **options)
        fields = set(fields_in(json.loads(body), KIT_HEARTBEAT, KIT_SCHEMAS))
        self.sent |= fields
        if self._accepted and not fields <= self._accepted:
            self.rejected |= fields - self._accepted
            body = json.dumps({f"unknown: {sorted(self.rejected)}": 1}).encode()
        response = await self.inner.request(method, url, body=body, **options)
        if not self._accepted or response.status != 200:
            return response
        known = {k: v for k, v in json.loads(response.body).items() if k in self._response_fields}
        return replace(response, body=json.dumps(known).encode())


async def serve(shard):
    shard.set_load(0.1)
    shard.set_memory(1)
    while True:
        with shard.in_use():
            await asyncio.sleep(5 if shard.key == "slow" else 1)
            if shard.key == "failing":
                raise ConnectionError("no database")


async def sync(shard):
    await asyncio.sleep(14 if shard.key == "slow" else 1)
    if shard.key == "failing":
        raise ConnectionError("no database")


async def run_worker(kind, first=None, then=None):
    """Run a worker under a leader of one release, and then of another. None is the current code."""
    states = []
    async with LocalCluster() as cluster:
        transport = ReleaseTransport(cluster)
        options = {"namespace": "test", "name": "e", "transport": transport}
        options["on_lease"] = states.append
        await cluster.declare("working", "failing", "slow")
        if kind == "plain":
            executor = Executor(cluster.endpoints, on_start=sync, on_stop=noop, **options)
        elif kind == "sessions":
            options["other_work"] = Activity(cluster.now)
            executor = Executor(cluster.endpoints, on_start=noop, on_stop=noop, **options)
        elif kind == "jobs":
            executor = Executor(cluster.endpoints, **options)
            executor.job(every=2)(sync)
        else:
            traffic = Traffic(
                local=1,
                forwarded=1,
                errors={"timeout": 1},
                wait_s=1.0,
                keys=1,
                unsaved_s=1.0,
                unreachable={"other": 1.0},
                store_worked_s=1.0,
                store_failing_s=1.0,
                store_error="down",
            )
            options |= {"recorder": LoadRecorder(), "traffic": lambda: traffic}
            options["health"] = AsyncMock(side_effect=chain([True], repeat(False)))
            executor = Executor(cluster.endpoints, keys=["working", "failing", "slow"], **options)
            executor.task(serve)
        if first:
            transport.become(first)
        async with executor:
            await asyncio.sleep(20)
            if then:
                transport.become(then)
            await asyncio.sleep(12)  # longer than the lease
            states_before_exit = states.copy()
    return transport, states_before_exit


KINDS = ("plain", "tasks", "jobs")
RELEASES = [*(pytest.param(old, marks=pytest.mark.long) for old in VERSIONS[:-1]), VERSIONS[-1]]
"""The last release rejects every new field, so it is enough for a quick test."""


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("version", RELEASES)
async def test_a_release_gets_only_fields_that_it_accepts(version, kind):
    transport, _ = await run_worker(kind, first=version)
    assert transport.rejected == set()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("version", RELEASES)
async def test_the_lease_holds_when_a_release_takes_over(version, kind):
    _, states = await run_worker(kind, then=version)
    assert states == [LeaseState.CONNECTED]


@pytest.mark.parametrize("version", RELEASES)
async def test_a_worker_with_sessions_joins_although_it_sends_other_work_unasked(version):
    transport, states = await run_worker("sessions", first=version)
    assert states == [LeaseState.CONNECTED]
    assert ("other_work" in transport.rejected) == (version in {"0.1.0", "0.2.0", "0.3.0"})


@pytest.mark.parametrize("version", VERSIONS)
def test_the_table_of_features_tells_which_fields_a_release_rejects(version):
    schemas = read_fixture("openapi.json", version)["components"]["schemas"]
    response = schemas.get("HeartbeatResponse") or schemas["HeartbeatAnswer"]
    missing = {
        field
        for flags in FEATURES.values()
        for flag in flags.keys() - response["properties"].keys()
        for field in flags[flag]
    }
    fields = set(fields_of(KIT_HEARTBEAT, KIT_SCHEMAS))
    withheld = {one for one in fields if any(f"{one}.".startswith(f"{top}.") for top in missing)}
    ceilings = {"max_memory", "max_shards"}  # always sent, so that no leader ignores them
    rejected = fields - set(fields_of(schemas["HeartbeatRequest"], schemas))
    assert withheld == rejected - ceilings


async def test_the_workers_above_send_every_new_field():
    unsent = set(fields_of(KIT_HEARTBEAT, KIT_SCHEMAS))
    oldest = read_fixture("openapi.json")["components"]["schemas"]
    unsent -= set(fields_of(oldest["HeartbeatRequest"], oldest))
    for kind in KINDS:
        transport, _ = await run_worker(kind)
        unsent -= transport.sent
    assert unsent <= NOT_EXERCISED, f"make `run_worker` send {sorted(unsent - NOT_EXERCISED)}"

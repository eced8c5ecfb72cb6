"""A large body is handled in bounded steps, with the result that one step would have.

The tests lower the size of a step, so that 300 keys are many.
"""

from unittest.mock import Mock

import pytest

from coordinator.api.admin import declarations
from coordinator.api.app import APP_CONTEXT
from coordinator.api.handlers import acknowledgements, heartbeats, large_heartbeats
from coordinator.api.http import sliced_decoding
from coordinator.consensus import NotLeader
from coordinator.core.commands import Acknowledge, DeclareShards
from tests.api.client import namespace_name
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")

KEYS = [f"key-{number}" for number in range(300)]
HELD = {key: {"epoch": 1} for key in KEYS}


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch):
    monkeypatch.setattr(sliced_decoding, "SLICE_BYTES", 1000)
    monkeypatch.setattr(heartbeats, "SLICE_BYTES", 1000)
    monkeypatch.setattr(acknowledgements, "ACKS_PER_ENTRY", 100)
    monkeypatch.setattr(large_heartbeats, "STRAYS_MAX", 10)
    monkeypatch.setattr(declarations, "BATCH_KEYS", 100)


@pytest.fixture
def spy(monkeypatch):
    def wrap(owner, name):
        monkeypatch.setattr(owner, name, Mock(wraps=getattr(owner, name)))
        return getattr(owner, name).call_args_list

    return wrap


def shards_of(node, ns_path):
    return node.store.state.namespaces[namespace_name(ns_path)].shards


async def test_a_heartbeat_keeps_all_known_keys_and_a_few_others(node, api, spy):
    ns_path = await api.create_namespace()
    await api.post(f"{ns_path}/shards", {"keys": KEYS[-50:]})
    calls = spy(node.app[APP_CONTEXT].leader.heartbeats, "try_heartbeat")
    await api.join(ns_path, "e1", shards=HELD, stopping=KEYS)
    report = calls[-1].args[1].body
    assert [*report.shards] == [*report.stopping] == KEYS[:10] + KEYS[-50:]
    assert (await api.heartbeat(ns_path, "e2", shards=HELD | {"\n": {"epoch": 1}})).status == 422


async def test_a_list_is_skipped_unless_a_recovery_has_begun(node, api, monkeypatch):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    monkeypatch.setattr(node.app[APP_CONTEXT].leader.heartbeats, "can_skip_list", lambda *_: True)
    assert (await api.heartbeat(ns_path, "e1", 2, shards=HELD | {"a": "invalid"})).status == 200
    monkeypatch.setattr(node.app[APP_CONTEXT].leader.heartbeats, "is_recovering", lambda *_: True)
    assert (await api.heartbeat(ns_path, "e1", 3, shards=HELD | {"a": "invalid"})).status == 422


async def test_a_map_is_refused_as_soon_as_it_is_too_long(api, spy):
    ns_path = await api.create_namespace()
    parts = spy(sliced_decoding, "decode_value")
    response = await api.heartbeat(ns_path, "e1", jobs={key: {} for key in KEYS})
    assert response.body["detail"] == "jobs: Expected 'object' of length <= 32"
    assert sum(len(call.args[0]) for call in parts[1:]) < 1500  # the first only finds the fields


async def test_a_recovery_adopts_every_claim(node, api):
    ns_path = await api.create_namespace(is_recovering=True)
    assert (await api.heartbeat(ns_path, "e1", 2, shards=HELD)).status == 200
    assert len(shards_of(node, ns_path)) == len(KEYS)


async def test_a_shortened_list_renews_nothing_once_a_recovery_has_begun(
    node, api, monkeypatch, spy
):
    ns_path = await api.create_namespace()
    parts = spy(large_heartbeats, "check_keys")
    monkeypatch.setattr(
        node.app[APP_CONTEXT].leader.heartbeats, "is_recovering", lambda *_: len(parts) > 3
    )
    assert (await api.heartbeat(ns_path, "e1", shards=HELD)).status == 503


async def test_acknowledgements_are_committed_in_batches(node, api, spy):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.post(f"{ns_path}/shards", {"keys": KEYS})
    shards = shards_of(node, ns_path)
    await until(lambda: all(shards[key].executor for key in KEYS))
    claims = [{"key": key, "epoch": shards[key].epoch} for key in KEYS]
    calls, path = spy(node.store, "execute"), f"{ns_path}/executors/e1/acks"
    assert (await api.post(path, {"incarnation": "e1-a", "idle": claims})).body["kept"] == KEYS
    await api.post(path, {"incarnation": "e1-a", "finished": claims})
    assert await api.acknowledge_releases(ns_path, "e1") == len(KEYS)
    assert not shards
    commands = [call.args[0] for call in calls if isinstance(call.args[0], Acknowledge)]
    assert [len(command.released) for command in commands] == [100] * 3


async def test_a_declaration_is_previewed_and_repeated_as_a_whole(node, api):
    ns_path = await api.create_namespace()
    path, once = f"{ns_path}/shards", {"Idempotency-Key": ns_path}
    await api.post(path, {"keys": KEYS[:120]})
    preview = (await api.post(f"{path}?dry_run=true", {"keys": KEYS})).body
    assert (preview["shards"], preview["creates"]) == (180, True)
    for _ in range(2):
        response = await api.post(path, {"keys": KEYS}, **once)
        assert (response.status, response.body["created"]) == (201, 180)
    other = await api.post(path, {"keys": [*KEYS, "another"]}, **once)
    assert other.body["reason"] == "idempotency_key_reused"
    assert len(shards_of(node, ns_path)) == len(KEYS)


@pytest.mark.parametrize(("last", "reason"), [("fine", "quota_exceeded"), ("\n", "invalid")])
async def test_a_refused_declaration_creates_nothing(node, api, last, reason):
    ns_path = await api.create_namespace(max_shards=len(KEYS))
    assert (await api.post(f"{ns_path}/shards", {"keys": [*KEYS, last]})).body["reason"] == reason
    assert not shards_of(node, ns_path)


async def test_an_election_between_batches_is_an_unknown_outcome(node, api, monkeypatch):
    ns_path, execute = await api.create_namespace(), node.store.execute

    async def lead_for_one_batch(entry, **options):
        if isinstance(entry, DeclareShards) and entry.keys[0] != KEYS[0]:
            raise NotLeader(None)
        return await execute(entry, **options)

    monkeypatch.setattr(node.store, "execute", lead_for_one_batch)
    assert (await api.post(f"{ns_path}/shards", {"keys": KEYS})).body["reason"] == "outcome_unknown"

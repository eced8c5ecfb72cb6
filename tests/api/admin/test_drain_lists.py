"""A long list of drains is built in slices, during which the state may change."""

import pytest

from coordinator.api.admin import drain_views
from coordinator.core.planner import run_to_completion
from tests.api.client import ApiClient, namespace_name
from tests.api.namespaces import create_namespace_with_owned_shard
from tests.waiting import until

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_every_drain_without_executors_warns_and_the_newest_suggest_a_host(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1", host="machine-1")
    for number in range(2, 7):
        await api.post(f"{ns_path}/hosts/machine-{number}/drain")

    drains = (await api.get(f"{ns_path}/drains")).body["drains"]

    warnings = [warning for drain in drains for warning in drain["warnings"]]
    assert all("has no executor on host" in warning for warning in warnings)
    assert ["did you mean 'machine-1'" in text for text in warnings] == [False] * 2 + [True] * 3
    oldest = (await api.get(f"{ns_path}/drains/{drains[0]['id']}")).body
    assert "did you mean 'machine-1'" in oldest["warnings"][0]


async def test_a_drain_that_a_loss_ends_during_the_read_has_its_warning(
    api: ApiClient, monkeypatch
):
    ns_path = await create_namespace_with_owned_shard(api)
    await api.post(f"{ns_path}/hosts/h1/drain", {"force": True})

    async def evict_first(steps):
        await api.post(f"{ns_path}/executors/e1/evict", {"force": True})
        return run_to_completion(steps)

    monkeypatch.setattr(drain_views, "run_cooperatively", evict_first)
    (drain,) = (await api.get(f"{ns_path}/drains")).body["drains"]

    assert drain["state"] == "drained"
    assert any("state may be lost" in warning for warning in drain["warnings"])


@pytest.mark.parametrize("kind", ["host", "zone"])
async def test_a_drained_target_is_in_use_elsewhere_until_it_is_drained_there(api: ApiClient, kind):
    """An executor without shards counts too, because it can get some at any time."""
    here, there = await api.create_namespace(), await api.create_namespace()
    name = f"{kind}-of-{namespace_name(here)}"
    await api.join(there, "e1", **{kind: name})
    await api.post(f"{here}/{kind}s/{name}/drain")

    body = (await api.get(f"{here}/drains")).body
    use = {"namespace": namespace_name(there), "shards": 0, "is_draining": False}
    assert body["elsewhere"] == [
        {"target": f"{kind}/{name}", "namespace_count": 1, "namespaces": [use]}
    ]
    assert not body["has_hidden_namespaces"]

    await api.post(f"{there}/executors/e1/drain", {"force": True})

    async def is_unused() -> bool:
        return (await api.get(f"{here}/drains")).body["elsewhere"] == []

    await until(is_unused)

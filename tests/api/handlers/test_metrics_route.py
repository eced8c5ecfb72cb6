"""The route `/metrics`: its formats, and that it exports the metrics that `METRICS` defines.

`api` is a client of a real node that the tests share, and `ns_path` is the URL path of a new
namespace. `scrape_metrics` names metrics without their common `PREFIX`.
"""

import asyncio

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_text

from coordinator.metrics.definitions import METRICS, PREFIX
from tests.api.client import ApiClient, namespace_name, wait_for_polls
from tests.api.scraping import scrape_metrics

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def test_metrics_are_prometheus_text_and_openmetrics_on_request(api: ApiClient):
    response = await api.get("/metrics")
    assert response.headers["Content-Type"].startswith("text/plain")
    assert list(parse_text(response.text))
    modern = await api.get("/metrics", Accept="application/openmetrics-text; version=1.0.0")
    assert modern.headers["Content-Type"].startswith("application/openmetrics-text")
    assert list(parse_openmetrics(modern.text))


async def test_metrics_reflect_the_state(api: ApiClient):
    ns_path = await api.create_namespace("fixed", shard_count=4)
    name = namespace_name(ns_path)
    await api.join(ns_path, "e1")
    for key in "0123":
        await api.look_up_owner(ns_path, key)
    # Park the shard "0". It is "releasing" until e1 acknowledges that it has stopped.
    await api.post(f"{ns_path}/shards/0/drain")
    before = await scrape_metrics(api)
    assert before.value("raft_is_leader") == before.value("raft_has_quorum") == 1
    assert before.value("executors", namespace=name, state="active") == 1
    assert before.value("shards", namespace=name, state="owned") == 3
    assert before.value("shards", namespace=name, state="releasing") == 1
    assert before.value("shards_unassigned", namespace=name) == 0

    await api.acknowledge_releases(ns_path, "e1")
    await api.post(f"{ns_path}/executors/e1/cordon")
    await api.heartbeat(ns_path, "e1", sequence=2)
    after = await scrape_metrics(api)
    assert after.value("shards", namespace=name, state="parked") == 1
    assert after.value("executors", namespace=name, state="cordoned") == 1
    heartbeats_before = before.value("heartbeats_total", outcome="ok")
    assert after.value("heartbeats_total", outcome="ok") == heartbeats_before + 1
    route = "/v1/namespaces/{namespace}/executors/{executor}/heartbeat"
    assert after.value("http_requests_total", route=route, code="200") > 0


async def test_metrics_match_their_definitions_and_contain_no_shard_keys(api: ApiClient):
    ns_path = await api.create_namespace()
    await api.join(ns_path, "e1")
    await api.look_up_owner(ns_path, "a-very-unusual-key")
    text = (await api.get("/metrics")).text
    assert "a-very-unusual-key" not in text
    families = {family.name: family for family in parse_text(text)}
    own = {name for name in families if name.startswith(PREFIX)}
    assert own == {PREFIX + name for name in METRICS}
    # The only other metrics are the standard ones of a process.
    assert all(name.startswith("process_") for name in families.keys() - own)
    # A histogram's buckets have the additional label `le`.
    for name, (_, labels) in METRICS.items():
        for sample in families[PREFIX + name].samples:
            assert sample.labels.keys() - {"le"} == set(labels), sample


async def test_open_long_polls_are_counted(api: ApiClient):
    ns_path = await api.create_namespace()
    cursor = (await api.get(f"{ns_path}/routing")).body["cursor"]
    poll = asyncio.ensure_future(api.get(f"{ns_path}/routing?after={cursor}&wait=20s"))
    await wait_for_polls(api, count=1)
    assert (await scrape_metrics(api)).value("watch_waiters") == 1
    await api.join(ns_path, "e1")
    assert (await poll).status == 200
    assert (await scrape_metrics(api)).value("watch_waiters") == 0

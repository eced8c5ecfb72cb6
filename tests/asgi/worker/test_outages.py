"""How `ShardMiddleware` responds while the coordinator is unreachable.

A worker declares an *outage* after `OUTAGE_S` without a current lease. It then fails requests for
shard keys (`/k/KEY`) instead of holding them. It fails its readiness probe (`/readyz`) only if it
is worse off than the other workers.

`workers` runs web workers under uvicorn in this process, with a real node. `via` is the worker that
receives a request, and `workers[NAME]` is the middleware's internal `Worker`.

A *web worker* is an instance of an ASGI application whose `ShardMiddleware` joins as an executor.
"""

import asyncio
import time

import pytest

from shard_coordinator.asgi.worker import always, worker
from shard_coordinator.asgi.worker.readiness import compare_with_peers, is_worse_off
from shard_coordinator.errors import Unreachable
from tests.asgi.workers import WebWorkers
from tests.client.cluster import NAMESPACE, InProcessCluster
from tests.waiting import until

pytestmark = pytest.mark.long

# The longest that a request may wait for an owner. Such a wait would outlast the test.
LONG_TIMEOUT_S = 600


async def test_an_outage_cancels_requests_and_then_gives_503_without_waiting(
    workers: WebWorkers, monkeypatch
):
    await workers.operator.change_policy(NAMESPACE, {"lease_ttl_s": 2.0})
    await workers.start("a", timeout_s=LONG_TIMEOUT_S)
    slow = asyncio.create_task(workers.get("/k/x/slow", via="a"))
    await workers.wait_for_event("slow request began")
    monkeypatch.setattr(worker, "OUTAGE_S", 0.2)
    await workers.cluster.stop()
    # The request that was running is cancelled with a 504. New ones are refused with a 503.
    assert (await slow).status == 504
    for path in ("/k/x", "/k/new"):
        response = await workers.get(path, via="a")
        assert (response.status, response.headers["Retry-After"]) == (503, "1")
    assert workers["a"].counts.errors == {"interrupted": 1, "outage": 2}


async def test_only_a_worker_that_is_worse_off_than_the_others_turns_unready(
    workers: WebWorkers, monkeypatch
):
    async def readiness():
        return [(await workers.get("/readyz", via=name)).status for name in "ab"]

    async def fail(*_arguments, **_options):
        raise Unreachable("a firewall is between this worker and the node")

    async def compare(*arguments):
        verdicts.append(await compare_with_peers(*arguments))
        return verdicts[-1]

    verdicts = []
    monkeypatch.setattr(worker, "compare_with_peers", compare)
    await workers.operator.change_policy(
        NAMESPACE, {"lease_ttl_s": 4.0, "heartbeat_interval_s": 0.5}
    )
    await workers.start("a")
    await workers.start("b")
    await until(lambda: all(len(workers[name].router.executors()) == 2 for name in "ab"))
    workers["b"].executor._components.heartbeats._connection.once = fail
    await until(lambda: not workers["b"].is_ready)
    assert await readiness() == [200, 503]
    await workers.cluster.stop()
    await until(lambda: verdicts[-4:] == [False] * 4 and not workers["a"].is_connected)
    assert await readiness() == [200, 200]


@pytest.mark.parametrize(
    ("responses", "unreachable", "workers", "expected"),
    [
        ([], 0, 1, False),
        ([False, None], 0, 3, False),  # a worker of an earlier release gives no response
        ([False, True], 0, 3, True),
        ([False, False, False, None, None], 2, 6, False),  # another host is lost too
        ([False, None, None, None, None], 4, 6, True),  # it reaches only its sibling
        ([False, None, None], 2, 4, True),
    ],
)
def test_a_worker_without_a_lease_is_worse_off_if_others_have_one_or_it_is_isolated(
    responses, unreachable, workers, expected
):
    assert is_worse_off(responses, unreachable, workers) is expected


@pytest.mark.parametrize(("policy", "started"), [("continue", 8), ("stop", 1)])
async def test_all_hashed_shards_start_in_advance_only_if_they_would_survive_an_outage(
    workers: WebWorkers, policy, started, monkeypatch
):
    monkeypatch.setattr(always, "_RETRY_S", 0.01)
    await workers.operator.change_policy(NAMESPACE, {"on_lease_loss": policy})
    await workers.start("a", shard_count=8, owning_key="x")
    await asyncio.sleep(0.3)  # many rounds, in which "stop" must start nothing
    await workers.wait_for_event("shard started", started)
    assert len(workers["a"].executor.running()) == started


async def test_a_stalled_event_loop_is_not_an_outage(workers: WebWorkers, monkeypatch):
    await workers.start("a")
    monkeypatch.setattr(worker, "OUTAGE_S", 1.0)
    stalled = workers["a"]
    # The worker measures an outage in ticks of a timer. Wait until it has counted none.
    await until(lambda: stalled._ticks_without_contact == 0)
    # Block the event loop for longer than OUTAGE_S, until the lease renewal is overdue.
    time.sleep(1.0)  # noqa: ASYNC251
    while stalled.is_connected:
        time.sleep(0.1)  # noqa: ASYNC251
    assert not stalled.is_in_outage
    # Let the overdue timer run. The whole stall counts as only one tick.
    for _ in range(3):
        await asyncio.sleep(0)
    assert not stalled.is_in_outage


async def test_a_worker_started_during_an_outage_keeps_trying(
    workers: WebWorkers, monkeypatch, caplog
):
    await workers.cluster.stop()
    # The worker points at a node that has not started. Only paths without a key work.
    late_cluster = InProcessCluster(node_count=1)
    with monkeypatch.context() as patch:
        patch.setattr(worker, "OUTAGE_S", 0.2)
        await workers.start(
            "a", endpoints=late_cluster.endpoints, join_timeout_s=0.5, timeout_s=LONG_TIMEOUT_S
        )
        assert (await workers.get("/plain", via="a")).status == 200
        assert (await workers.get("/readyz", via="a")).status == 503
        assert (await workers.get("/k/x", via="a")).status == 503
    await until(lambda: "join_failed" in caplog.text)
    # The node starts after a join has timed out. The fixture takes it over, to stop it later.
    await late_cluster.start()
    workers.cluster.nodes, workers.cluster.urls = late_cluster.nodes, late_cluster.urls
    await until(lambda: workers["a"].is_ready)
    assert (await workers.get("/readyz", via="a")).status == 200
    assert await workers.who_serves("/k/x", via="a") == "a"

"""The skew benchmark's traffic, scores and void runs, and the source that its servers run."""

import asyncio
import time
from collections import Counter
from statistics import fmean

import pytest

from bench.skew.caller import send_on_schedule
from bench.skew.command import LAG_MAX_S, Outcome, Run, measure
from bench.skew.scenes import SCENES, Request, Timing, draw_requests, share_load
from bench.skew.score import Response, Score, score
from bench.skew.site import SYSTEMS, configure_proxy
from bench.sources import run_servers_of

LONG = Timing(warm_up_s=500, measured_s=500)


def loads(scene, requests):
    result = Counter()
    for request in requests:
        result[request.key] += request.cost_s / scene.slots / 500
    return result


@pytest.mark.parametrize("name", SCENES)
def test_the_traffic_has_the_stated_loads_and_costs(name):
    scene = SCENES[name]
    requests = draw_requests(scene, LONG, seed=1)
    assert requests == sorted(requests)
    measured = [request for request in requests if request.due_s >= 0]
    before, after = loads(scene, requests[: -len(measured)]), loads(scene, measured)
    assert after.total() == pytest.approx(0.7 * 4, rel=0.05)
    assert fmean(one.cost_s for one in measured) == pytest.approx(scene.mean_cost_s, rel=0.05)
    hot_keys = {request.key for request in measured if request.is_hot}
    assert len(hot_keys) == 3
    assert min(after[key] for key in hot_keys) > 0.9 * after.most_common(4)[-1][1]
    if scene.risen_load:
        risen = max(after, key=lambda key: after[key] - before[key])
        assert before[risen] < 0.02
        assert after[risen] == pytest.approx(scene.risen_load, rel=0.1)
    else:
        assert before.total() == pytest.approx(1.4 if scene.has_late_worker else 2.8, rel=0.05)


def test_only_the_seed_decides_a_draw():
    first, again, other = (draw_requests(SCENES["hot"], Timing(1, 1), seed) for seed in (0, 0, 1))
    assert first == again
    assert not {one.key for one in first} & {one.key for one in other}


def test_load_above_the_limit_goes_to_the_lighter_keys():
    shares = share_load({"c": 1, "a": 90, "b": 8, "d": 1}, total=2.5, load_max=1)
    assert shares == {"a": 1, "b": 1, "c": 0.25, "d": 0.25}


def test_hot_and_other_keys_are_scored_apart_without_the_warm_up():
    rows = [
        (-9, "hot", 3.0, "web3"),
        (-1, "hot", 0.1, "web1"),
        (1, "hot", 2.0, "web2"),  # slow, and answered after the next one
        (2, "hot", 0.1, "web1"),
        (1, "other", 0.01, None),  # a fast failure
        *((due_s, "other", 0.2, "web4") for due_s in (2, 3, 4)),
    ]
    responses = [
        Response(Request(due_s, key, 0.06, key == "hot"), *rest) for due_s, key, *rest in rows
    ]
    assert score(SCENES["hot"], responses) == Score(33.3, 50, 25, 0.2, 5.0, worker_changes=1)


async def test_a_late_caller_is_noticed_and_does_not_wait_for_answers():
    all_sent = asyncio.Barrier(3)

    async def send(_request):
        await all_sent.wait()
        return "web1"

    requests = [Request(0, key, 0, is_hot=False) for key in "abc"]
    calls = await send_on_schedule(send, requests, time.monotonic() - 7, timeout_s=60)
    assert calls.lag_s >= 7
    assert [(one.worker, one.latency_s >= 7) for one in calls.responses] == [("web1", True)] * 3


async def test_a_void_run_is_played_once_more_and_never_published():
    late_s = 2 * LAG_MAX_S
    lags_s = {"hot": [0], "pool": [late_s, 0], "steady": [late_s, late_s]}

    async def play_group(runs):
        lags = [lags_s[run.scene].pop(0) for run in runs]
        return [Outcome({"default": Score(*[99 if lag else 1] * 6)}, lag) for lag in lags]

    result = await measure(play_group, [Run(name, 0) for name in lags_s], jobs=2)
    assert result.tables["skew"].lines == [
        [f"{label}: {keys} keys", "1 %"]
        for label in ("A key turns hot", "A pool")
        for keys in ("all", "hot", "other")
    ]
    assert result.failures == ["steady, draw 0: void, because the caller was up to 0.50 s late"]
    assert result.notes[-1].startswith("Played twice: pool, draw 0 (void")


@pytest.mark.parametrize(("name", "factor"), [("hashing", 0), ("bounded", 150), ("default", None)])
def test_only_hashing_gets_an_even_ring_and_a_check_that_ignores_load(name, factor):
    text = configure_proxy(SYSTEMS[name], 8000, {"web1": 8001})
    assert ("httpchk" in text) == (factor is None)
    assert ("weight 100" in text) == (factor is not None)
    assert (f"hash-balance-factor {factor}\n" in text) == (factor is not None)


@pytest.mark.parametrize("package", ["coordinator", "client/shard_coordinator"])
async def test_a_server_imports_the_product_of_its_tree(tmp_path, package):
    for one in ("coordinator", "client/shard_coordinator"):
        (tmp_path / "tree" / one).mkdir(parents=True)
    (tmp_path / "tree" / package / "__init__.py").write_text("raise SystemExit('the other tree')")
    async with run_servers_of(tmp_path / "tree", tmp_path) as servers:
        await servers.start("server", 0, package.removeprefix("client/"))
        await servers.processes.running["server"].wait()
        assert "the other tree" in servers.read_log("server")

"""Runs the JavaScript examples against a scripted node that responds late, wrongly or never.

These scenarios cover what `shard-coordinator conformance` cannot see: failing hooks, units of work,
and the router. `MISTAKES` plants mistakes in the examples, with the scenario that catches each.

The executor's hooks are changed to call the scripted node, so a scenario can delay or fail them.
To show that something does not happen, a scenario waits for further requests and then asserts.
"""

import asyncio
import contextlib
import json
import shutil
import time
from collections import defaultdict

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from tests.docs.pages import ROOT
from tests.rig.processes import Processes
from tests.waiting import until

NODE_JS = shutil.which("node")
LOST = object()
"""A response that stalls after its headers."""

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(NODE_JS is None, reason="needs Node.js (the node command)"),
]


def renewal(cursor="c:5", ttl_s=600, **fields):
    terms = {"lease_ttl_s": ttl_s, "heartbeat_interval_s": 0.1, "release_timeout_s": 30}
    return {"cursor": cursor, **terms, **fields}


PROXY_PATH = "/coordinator"  # the scripted node is behind a proxy


def assigned(cursor, state=None, epoch=7):
    """An assignment set with only the shard "k", or without a state an empty one."""
    entries = [{"key": "k", "epoch": epoch, "state": state}] if state else []
    return {"cursor": cursor, "assignments": entries}


class Rig:
    """A scripted node and one example. Both dicts are keyed by the last segment of the path.

    A response is a body, a `(status, body)` pair, `LOST`, or a future of one of those.
    """

    def __init__(self):
        self.responses = {"heartbeat": renewal(), "assignments": assigned("c:5", "run")}
        self.requests = defaultdict(list)
        self.log = []
        self.process = None
        self.address = ""

    async def handle(self, request):
        if "/v1/" in request.path and not request.path.startswith(f"{PROXY_PATH}/v1/"):
            return web.Response(status=404)
        name = request.path.rpartition("/")[2]
        self.requests[name].append(await request.json() if request.body_exists else request.query)
        response = self.responses.get(name, {"cursor": "c:5"})
        if isinstance(response, asyncio.Future):
            response = await asyncio.shield(response)
        if response is LOST:
            await web.StreamResponse().prepare(request)
            await asyncio.Future()
        await asyncio.sleep(0.02)  # polls never wait here, so this paces them
        status, body = response if isinstance(response, tuple) else (200, response)
        return web.json_response(body, status=status)

    def hold(self, name):
        """Delay the responses until the returned future has a result."""
        self.responses[name] = asyncio.get_running_loop().create_future()
        return self.responses[name]

    async def wait_for(self, name, count=3):
        """Wait for more requests. By the third, the example has handled the current response."""
        count += len(self.requests[name])
        await until(lambda: len(self.requests[name]) >= count)

    async def respond(self, name, response):
        self.responses[name] = response
        await self.wait_for(name)

    def events(self, event):
        return [entry for entry in self.log if entry.get("event") == event]

    def acks(self, kind):
        return [entry for body in self.requests["acks"] for entry in body.get(kind, ())]

    async def wait_for_work(self):
        await until(lambda: self.events("work"))

    async def route(self, key):
        """Have the router send a request, and return what it prints."""
        self.log.clear()
        self.process.stdin.write(f"{key}\n".encode())
        return (await until(lambda: self.log))[0]

    async def read_output(self):
        async for line in self.process.stdout:
            self.log.append(json.loads(line))


async def stopping_shard_is_reported_and_its_release_is_repeated(rig):
    await rig.wait_for_work()
    stop = rig.hold("stop")
    rig.responses["acks"] = (504, {})
    await rig.respond("assignments", assigned("c:6", "release"))
    await rig.wait_for("heartbeat")
    assert rig.requests["heartbeat"][-1]["shards"] == {"k": {"epoch": 7}}
    rig.responses["assignments"] = LOST
    stop.set_result({})
    await rig.wait_for("acks")
    assert rig.acks("released")[-1] == {"key": "k", "epoch": 7}


async def unlisted_shard_may_not_save(rig):
    await rig.wait_for_work()
    await rig.respond("assignments", assigned("c:6"))
    assert [stop["may_save"] for stop in rig.events("stop")] == [False]


async def failed_epoch_never_starts_again(rig):
    rig.responses["start"] = (500, {})
    await until(lambda: rig.acks("failed") or len(rig.events("start")) > 1)
    await rig.wait_for("assignments")
    assert len(rig.events("start")) == len(rig.events("stop")) == 1


async def failed_stop_is_reported_no_later_than_its_release(rig):
    await rig.wait_for_work()
    rig.responses |= {"stop": (500, {}), "assignments": assigned("c:6", "release")}
    await until(lambda: rig.acks("released"))
    assert rig.acks("failed_stops")[0]["cause"] == "error"


async def renewal_that_a_poll_overtook_is_accepted(rig):
    await rig.wait_for_work()
    late = rig.hold("heartbeat")
    await rig.wait_for("heartbeat", 1)
    count = len(rig.requests["heartbeat"])
    await rig.respond("assignments", assigned("c:6", "run"))
    has_timed_out = len(rig.requests["heartbeat"]) > count
    late.set_result(renewal("c:5"))
    await rig.respond("heartbeat", renewal("c:6"))
    assert has_timed_out or rig.events("renewal_refused") == []


async def overdue_release_is_acknowledged(rig):
    await rig.wait_for_work()
    await rig.respond("heartbeat", renewal("c:7", not_renewed=["k"]))
    rig.responses["assignments"] = assigned("c:7", "release")
    await until(lambda: rig.acks("released"))


async def paused_process_does_no_work_and_needs_a_new_set(rig):
    await rig.wait_for_work()
    await rig.respond("heartbeat", renewal(ttl_s=3))
    rig.responses["heartbeat"] = LOST
    lease_ends_at = time.time() + 3
    rig.process.stdin.write(b"3200\n")
    await until(lambda: rig.events("resumed") and rig.events("stop"))
    await rig.respond("heartbeat", renewal("c:9"))
    await rig.wait_for("assignments")
    assert rig.events("work")[-1]["at"] / 1000 < lease_ends_at
    assert rig.requests["heartbeat"][-1]["last_held"] == {"k": 7}


async def assert_exit_without_freeing_the_shard(rig):
    heartbeats = rig.requests["heartbeat"]
    limit = len(heartbeats) + 60  # more than a lease of 4 s
    await until(lambda: rig.process.returncode is not None or len(heartbeats) > limit, within_s=90)
    assert rig.process.returncode == 1
    assert rig.acks("released") == rig.requests["a"] == []


async def process_exits_if_a_start_outlasts_the_lease(rig):
    rig.hold("start")
    await until(lambda: rig.events("start"))
    await rig.respond("heartbeat", renewal(ttl_s=4))
    rig.responses["heartbeat"] = LOST
    await assert_exit_without_freeing_the_shard(rig)


async def process_exits_if_an_overdue_stop_hangs(rig):
    await rig.wait_for_work()
    rig.hold("stop")
    await rig.respond("heartbeat", renewal(ttl_s=4))
    rig.responses["heartbeat"] = renewal("c:7", not_renewed=["k"])
    rig.responses["assignments"] = assigned("c:7", "release")
    await assert_exit_without_freeing_the_shard(rig)


def table(rig, kind, cursor, owner):
    """A routing update for the shard "k". The scripted node also plays each executor."""
    executors = {owner: {"address": f"{rig.address}/{owner}?"}}
    lists = {"owners": {"k": [owner, 7]}, "moving": {}, "parked": [], "removed": []}
    return {"kind": kind, "cursor": cursor, "executors": executors, **lists}


async def router_follows_the_table_and_keeps_it_in_an_outage(rig):
    rig.responses |= {"x": "from x", "y": "from y", "owner": (404, {"reason": "shard_not_found"})}
    await rig.respond("routing", table(rig, "snapshot", "c:1", "x"))
    await rig.respond("routing", table(rig, "delta", "c:2", "y"))
    await rig.respond("routing", (503, {}))
    assert (await rig.route("k")).get("text") == '"from y"'
    assert rig.requests["routing"][-1] == {"after": "c:2"}
    rig.responses["routing"] = LOST
    await rig.wait_for("routing", 1)
    await rig.respond("routing", table(rig, "snapshot", "new:1", "x") | {"owners": {}})
    assert "shard_not_found" in (await rig.route("k")).get("error", "")


async def router_looks_up_the_owner_after_a_rejection(rig):
    owner = {"address": f"{rig.address}/y?", "cursor": "c:2"}
    rig.responses |= {"x": (421, {}), "y": "from y", "owner": owner}
    await rig.respond("routing", table(rig, "snapshot", "c:1", "x"))
    assert (await rig.route("k")).get("text") == '"from y"'


async def executor_outlasts_a_proxys_responses(rig):
    for status in (404, 403, 200):
        await rig.respond("heartbeat", (status, {"message": "no route"}))
    rig.responses["heartbeat"] = renewal()
    await rig.wait_for_work()


async def router_outlasts_a_proxys_responses(rig):
    rig.responses |= {"x": "from x", "owner": (404, {"message": "no route"})}
    routed = asyncio.create_task(rig.route("k"))
    await until(lambda: routed.done() or len(rig.requests["owner"]) > 1)
    rig.responses["owner"] = {"address": f"{rig.address}/x?", "cursor": "c:2"}
    assert (await routed).get("text") == '"from x"'
    await rig.respond("routing", {"message": "no route"})


# Each scenario, and a mistake that it catches: a piece of the example and its replacement.
MISTAKES = {
    stopping_shard_is_reported_and_its_release_is_repeated: None,
    unlisted_shard_may_not_save: ("revoke(shard, EXPIRED);", "revoke(shard);"),
    failed_epoch_never_starts_again: ("epoch <= earlier.epoch", "epoch < earlier.epoch"),
    failed_stop_is_reported_no_later_than_its_release: None,
    renewal_that_a_poll_overtook_is_accepted: None,
    overdue_release_is_acknowledged: None,
    paused_process_does_no_work_and_needs_a_new_set: (
        "checkLease() && shard.isStarted",
        "shard.isStarted",
    ),
    process_exits_if_a_start_outlasts_the_lease: None,
    process_exits_if_an_overdue_stop_hangs: ("process.exit(1);", ""),
    router_follows_the_table_and_keeps_it_in_an_outage: (
        "owners.clear();\n    addresses.clear();",
        "",
    ),
    router_looks_up_the_owner_after_a_rejection: (" && response.status !== 421", ""),
    executor_outlasts_a_proxys_responses: None,
    router_outlasts_a_proxys_responses: ("isFromNode(status, body))", "true)"),
}
# A line on standard input blocks the process for so many milliseconds, with work due first.
TEST_HOOKS = """
async function callTest(hook, shard) {
  if (!isOwned(shard)) return;
  if (!(await fetch(`${urls[0]}/${hook}`)).ok) throw new Error(`${hook} failed`);
}
process.stdin.on("data", (ms) => {
  Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, Number(ms));
  doPeriodicWork();
  log("resumed");
});
const EXPIRED ="""


def replace_once(source, old, new):
    if source.count(old) != 1:
        pytest.fail(f"the example must contain this exactly once: {old}")
    return source.replace(old, new)


async def run_scenario(scenario, folder, mistake=None):
    is_router = scenario.__name__.startswith("router")
    source = (ROOT / "docs/examples" / ("router.mjs" if is_router else "executor.mjs")).read_text()
    if not is_router:
        source = replace_once(source, "\nconst EXPIRED =", TEST_HOOKS)
        for hook, end in [("start", "shard.epoch });"), ("stop", "isOwned(shard) });")]:
            source = replace_once(source, end, f'{end} await callTest("{hook}", shard);')
    script = folder / "example.mjs"
    script.write_text(replace_once(source, *mistake) if mistake else source)
    rig = Rig()
    rig.responses["routing"] = (503, {})
    async with RawTestServer(rig.handle) as server, Processes(folder) as processes:
        rig.address = f"{server.host}:{server.port}"
        names = ["jobs"] if is_router else ["jobs", "a"]
        argv = [NODE_JS, str(script), *names, f"http://{rig.address}{PROXY_PATH}/"]
        rig.process = await processes.start("example", argv, has_output=True)
        reader = asyncio.create_task(rig.read_output())
        try:
            await scenario(rig)
        finally:
            with contextlib.suppress(ProcessLookupError):
                rig.process.kill()
            await reader


@pytest.mark.parametrize("scenario", MISTAKES)
async def test_example(scenario, tmp_path):
    await run_scenario(scenario, tmp_path)


@pytest.mark.parametrize("scenario", [scenario for scenario, edit in MISTAKES.items() if edit])
async def test_planted_mistake_is_caught(scenario, tmp_path):
    with pytest.raises(AssertionError):
        await run_scenario(scenario, tmp_path, MISTAKES[scenario])

"""Runs the notifications example in real processes on three nodes, through changes and crashes.

A producer sends messages for new and recent devices all the time. The test is also the gateway to
which the workers push them, and judges the service by what arrives there.
"""

import asyncio
import contextlib
import itertools
import json
import sys
import time
from collections import Counter, defaultdict
from dataclasses import dataclass

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from shard_coordinator import Operator
from shard_coordinator.examples.notifications import NAMESPACE, PUSH_TIMEOUT_S
from tests.client.examples.outages import refuse_writes
from tests.rig.nodes import running_nodes
from tests.rig.processes import Processes
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

PROGRAM = ("-m", "shard_coordinator.examples.notifications")
NEW_DEVICES = 5  # in each batch
BATCHES_PER_DEVICE = 3
BATCH_INTERVAL_S = 0.25
PUSH_S = 0.1  # with two messages in a batch, most moves meet a running push
POLL_S = 0.2
PATIENCE_S = 90.0


@dataclass
class Push:
    worker: str
    device: str
    epoch: int
    message: str
    began_at: float
    ends_at: float


class Gateway:
    """Records each push. Like a real one, it goes on with a push whose sender has died."""

    def __init__(self):
        self.pushes = []
        self.retry_after_s = None  # if set, the next push gets 429
        self._slow = {}  # by worker, a future for its next push

    async def respond(self, request):
        worker, body = request.path.removeprefix("/"), await request.json()
        if seconds := self.retry_after_s:
            self.retry_after_s = None
            return web.Response(status=429, headers={"Retry-After": str(seconds)})
        slow = self._slow.pop(worker, None)
        now, takes_s = time.monotonic(), PUSH_S if slow is None else PUSH_TIMEOUT_S
        self.pushes.append(push := Push(worker, **body, began_at=now, ends_at=now + takes_s))
        if slow is not None:
            slow.set_result(push)
        await asyncio.sleep(takes_s)
        return web.Response()

    async def begin_slow_push(self, worker):
        """Return the worker's next push, which will take as long as a push may."""
        self._slow[worker] = asyncio.get_running_loop().create_future()
        return await asyncio.wait_for(self._slow[worker], PATIENCE_S)

    def messages(self):
        return Counter(push.message for push in self.pushes)

    def assert_one_owner_at_a_time(self):
        by_device = defaultdict(list)
        for push in self.pushes:
            by_device[push.device].append(push)
        for pushes in by_device.values():
            for earlier, later in itertools.combinations(pushes, 2):
                if (earlier.worker, earlier.epoch) != (later.worker, later.epoch):
                    assert earlier.epoch < later.epoch, (earlier, later)
                    assert earlier.ends_at <= later.began_at, (earlier, later)


class Service:
    """The workers, and a producer that reaches them as through a load balancer."""

    def __init__(self, folder, nodes, workers, http, gateway_url):
        self._folder, self._nodes, self._workers = folder, nodes, workers
        self._http, self._gateway_url = http, gateway_url
        self._urls = {}  # of the workers that get requests
        self._requests = Counter()  # in progress, by worker
        self.batches = 0  # that have been sent
        self.accepted = set()
        self.failures = []

    async def start(self, name):
        command = ["/usr/bin/env", f"PUSH_URL={self._gateway_url}{name}", sys.executable, *PROGRAM]
        command += ["--endpoints", ",".join(self._nodes.urls), "--folder", str(self._folder)]
        process = await self._workers.start(name, [*command, "--name", name], has_output=True)
        ready = await asyncio.wait_for(process.stdout.readline(), PATIENCE_S)
        assert ready, (self._folder / f"{name}.log").read_text()
        self._urls[name] = ready.decode().split()[-1]

    async def stop(self, name):
        del self._urls[name]
        await until(lambda: not self._requests[name], PATIENCE_S)
        self._workers.running[name].terminate()
        assert await self._workers.close_stdin_and_wait(name, PATIENCE_S) == 0

    async def kill(self, name):
        del self._urls[name]
        await self._workers.kill(name)

    async def drain(self, name):
        async def result():
            await asyncio.sleep(POLL_S)
            path = f"/v1/namespaces/{NAMESPACE}/drains/{drain['id']}"
            result = json.loads(await self._nodes.request_leader("GET", path))["result"]
            return result not in {"pending", "starting"} and result

        drain = json.loads(await self.operate(name, "drain"))
        assert await until(result, PATIENCE_S) == "ok"

    async def operate(self, name, action):
        path = f"/v1/namespaces/{NAMESPACE}/executors/{name}/{action}"
        return await self._nodes.request_leader("POST", path, {"reason": "restart"})

    async def post(self, name, body):
        async with self._http.post(f"{self._urls[name]}/messages", json=body) as response:
            return response.status, await response.text()

    @contextlib.asynccontextmanager
    async def producing(self):
        """Send batches during the block, and then wait for their responses."""

        async def produce():
            room = asyncio.Semaphore(3)  # a busy machine gets fewer batches
            while await room.acquire():
                self.batches += 1
                tasks.create_task(self._send(self.batches)).add_done_callback(
                    lambda _: room.release()
                )
                await asyncio.sleep(BATCH_INTERVAL_S)

        async with asyncio.TaskGroup() as tasks:
            producer = tasks.create_task(produce())
            yield
            producer.cancel()

    async def _send(self, number):
        devices = range(number * NEW_DEVICES, (number + BATCHES_PER_DEVICE) * NEW_DEVICES)
        batch = {f"device-{n}": [f"{n}/{number}/{part}" for part in "ab"] for n in devices}
        name = list(self._urls)[number % len(self._urls)]
        self._requests[name] += 1
        try:
            status, text = await self.post(name, batch)
        except aiohttp.ClientError as error:
            self.failures.append(error)
            return
        finally:
            self._requests[name] -= 1
        assert status == 200, text
        result = json.loads(text)
        failed = result["not_stored"] | result["unknown"]
        self.failures += failed.items()
        self.accepted.update(*(batch[device] for device in batch.keys() - failed.keys()))


@contextlib.asynccontextmanager
async def run_service(folder, gateway):
    async with (
        running_nodes(folder) as nodes,
        RawTestServer(gateway.respond) as server,
        Processes(folder) as workers,
        aiohttp.ClientSession() as http,
        Operator(nodes.urls, timeout_s=PATIENCE_S) as operator,
    ):
        # A new namespace assigns nothing for one lease, so it begins with a short one.
        policy = {"lease_ttl_s": 1, "heartbeat_interval_s": 0.5, "initial_hold_s": 0}
        await operator.create_namespace(NAMESPACE, policy=policy | {"idle_shard_ttl_s": 3})

        async def assigns_shards():
            return not (await operator.namespace(NAMESPACE)).recovering

        await until(assigns_shards, PATIENCE_S)
        await operator.change_policy(
            NAMESPACE, policy={"lease_ttl_s": 10, "heartbeat_interval_s": 2}
        )
        yield Service(folder, nodes, workers, http, str(server.make_url("/"))), nodes, operator


async def test_no_message_is_lost_or_pushed_by_two_owners_and_idle_devices_end(tmp_path):
    async def until_new_messages_are_pushed_by(workers):
        since, batch = len(gateway.pushes), service.batches + BATCHES_PER_DEVICE

        async def have_pushed():
            await asyncio.sleep(POLL_S)
            return set(workers) <= {
                push.worker
                for push in gateway.pushes[since:]
                if push.message in service.accepted and int(push.message.split("/")[1]) > batch
            }

        await until(have_pushed, PATIENCE_S)

    async def all_devices_have_ended():
        await asyncio.sleep(POLL_S)
        return not [shard async for shard in operator.shards(NAMESPACE)]

    gateway = Gateway()
    async with run_service(tmp_path, gateway) as (service, nodes, operator):
        await asyncio.gather(service.start("a"), service.start("b"))
        async with service.producing():
            await until_new_messages_are_pushed_by("ab")
            await service.start("c")
            await until_new_messages_are_pushed_by("abc")

            for name in "abc":
                await service.drain(name)
                await service.stop(name)
                await service.start(name)
                await service.operate(name, "undrain")
                await until_new_messages_are_pushed_by("abc")
            assert service.failures == []
            assert max(gateway.messages().values()) == 1

            # A successor on the same machine takes over before the gateway has finished this push.
            interrupted = await gateway.begin_slow_push("a")
            await service.kill("a")
            await service.start("a")
            await until_new_messages_are_pushed_by("abc")

            await gateway.begin_slow_push("b")
            await service.kill("b")  # its devices move when its lease has ended
            await until_new_messages_are_pushed_by("ac")

            await refuse_writes(tmp_path / "outboxes.sqlite")
            await until_new_messages_are_pushed_by("ac")

            await nodes.kill(await nodes.wait_for_leader())
            await until_new_messages_are_pushed_by("ac")

        await until(all_devices_have_ended, PATIENCE_S)
        assert service.accepted - gateway.messages().keys() == set()
        assert gateway.messages()[interrupted.message] > 1

        status, text = await service.post("a", {interrupted.device: ["again"], "": ["no device"]})
        assert (status, list(json.loads(text)["not_stored"])) == (200, [""])
        await until(lambda: "again" in gateway.messages(), PATIENCE_S)
        assert (await service.post("a", {"device": "no list"}))[0] == 400
    gateway.assert_one_owner_at_a_time()


async def test_a_device_ends_while_the_gateway_refuses_it_and_keeps_its_order(tmp_path):
    gateway = Gateway()
    gateway.retry_after_s = 15
    async with run_service(tmp_path, gateway) as (service, _, operator):

        async def has_ended():
            await asyncio.sleep(POLL_S)
            return not [shard async for shard in operator.shards(NAMESPACE)]

        await service.start("a")
        began_at = time.monotonic()
        await service.post("a", {"phone": ["hello"]})
        await service.post("a", {"phone": ["bye"], "silent": []})
        await until(has_ended, PATIENCE_S)
        await until(lambda: len(gateway.pushes) == 2, PATIENCE_S)
    assert [push.message for push in gateway.pushes] == ["hello", "bye"]
    assert gateway.pushes[0].began_at >= began_at + 15

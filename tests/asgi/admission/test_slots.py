"""`max_concurrent_requests` in a real executor, in virtual time: its queue, moves and exits."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from shard_coordinator import errors
from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.admission import slots as slots_module
from shard_coordinator.asgi.admission.slots import Slots
from shard_coordinator.asgi.base.messages import Client
from shard_coordinator.asgi.base.record import record_of
from shard_coordinator.asgi.base.slot_requests import SlotRequest
from shard_coordinator.asgi.worker.request_slots import RequestSlots
from tests.asgi.rooms import open_rooms
from tests.client.executor.runs.run_kinds import interruptions, move_for_balance, reported_work

REROUTED = "rerouted"


class Pool:
    """A worker with slots. Each request's task returns its status, or `REROUTED`."""

    def __init__(self, rooms, count, timeout_s):
        self.rooms, self.shards, self.began = rooms, rooms.shards, []
        self.slots = Slots(count, timeout_s, self.shards.turn_queue, self.shards.counts)
        self.shards.slots = self.slots
        reports = RequestSlots(
            count, take_held_time=dict, waiting=int, move_wait_s=self.slots.move_wait_s
        )
        rooms.executor._components.runner.participants.add(reports)
        self.running = self.most_running = 0

    def send(self, key, seconds, *, background_s=0, client=None, error=None):
        statuses = []

        async def record(message):
            statuses.append(message.get("status"))

        async def app(_scope, _receive, send):
            self.began.append((key, number))
            self.running += 1
            self.most_running = max(self.most_running, self.running)
            try:
                await send({"type": "http.response.start", "status": 200})
                await send({"type": "http.response.body", "more_body": True})
                await asyncio.sleep(seconds)
                if error is not None:
                    raise error
            finally:
                self.running -= 1
            await send({"type": "http.response.body"})
            await asyncio.sleep(background_s)

        async def request():
            scope = {"type": "http", "method": "POST", "path": f"/{key}", "headers": []}
            record_of(scope).slot_request = SlotRequest(lease_now_s(), client)
            shard = self.rooms.executor.owned(key)
            if shard is None or not await self.shards.admit(shard, scope):
                return REROUTED
            await self.shards.serve(shard, app, scope, None, record)
            return statuses[0]

        number = len(self.rooms.tasks)
        self.rooms.tasks.append(asyncio.create_task(request()))
        return self.rooms.tasks[-1]

    def is_busy(self, key="0"):
        runner = self.rooms.executor._components.runner
        return key in runner.waits.busy(runner.lookups.in_use(), lease_now_s())


@contextlib.asynccontextmanager
async def open_pool(count, *, timeout_s=25, **options):
    async with open_rooms(3, **options) as rooms:
        yield Pool(rooms, count, timeout_s)


async def test_keys_take_turns_for_the_slots_and_keep_their_order():
    async with open_pool(2) as pool:
        requests = [pool.send("0", 1 + number / 100) for number in range(20)]
        await asyncio.sleep(2.5)
        requests += [pool.send(key, 0.1) for key in "112"]
        assert set(await asyncio.gather(*requests)) == {200}
        assert pool.most_running == 2
        assert sorted(key for key, _ in pool.began[6:10]) == ["0", "1", "1", "2"]
        assert [number for key, number in pool.began if key == "0"] == list(range(20))


async def test_a_new_request_does_not_overtake_one_that_has_just_got_its_slot():
    async with open_pool(2) as pool:
        running, waiting = [pool.send("1", 60), pool.send("1", 60)], pool.send("0", 1)
        await asyncio.sleep(1)
        for request in running:
            request.cancel()
        await asyncio.gather(pool.send("0", 1), waiting)
        assert pool.began[2:] == [("0", 2), ("0", 3)]


async def test_a_key_with_many_quick_requests_gets_its_share_of_the_time():
    async with open_pool(4) as pool:
        quick = []
        for key in "01":  # each of these two would fill the worker
            pool.rooms.repeat(0.25, lambda key=key: pool.send(key, 1))
        pool.rooms.repeat(0.1, lambda: quick.append(pool.send("2", 0.1)))  # it needs one slot
        await asyncio.sleep(20)
        assert sum(not request.done() for request in quick) < 20


@pytest.mark.heavy
async def test_a_key_is_not_shut_out_after_one_long_request():
    async with open_pool(2) as pool:
        pool.send("0", 100)
        requests = []
        pool.rooms.repeat(0.1, lambda: pool.send("1", 0.2))
        pool.rooms.repeat(0.3, lambda: requests.append(pool.send("0", 0.2)))
        await asyncio.sleep(110)
        assert set(await asyncio.gather(*requests[-20:])) == {200}


async def test_a_stream_holds_its_slot_and_a_background_task_does_not():
    async with open_pool(1) as pool:
        pool.send("0", 3, background_s=60)
        began_at = lease_now_s()
        assert await pool.send("1", 0) == 200
        assert lease_now_s() - began_at == pytest.approx(3, abs=0.1)


@pytest.mark.heavy
@pytest.mark.parametrize("wait_s", [0.1, 20])
@pytest.mark.parametrize("waits_for", ["upload", "download", "file", "program"])
async def test_a_request_gives_up_its_slot_after_a_second_of_waiting_for_its_client(
    waits_for, wait_s
):
    parts = [{"type": "http.request", "more_body": True}] * int(20 / wait_s)
    kind = "http.response.pathsend" if waits_for == "file" else "http.response.body"

    async def receive():
        if not parts:
            await asyncio.Event().wait()
        await asyncio.sleep(wait_s if waits_for == "upload" else 0)
        return {**parts.pop(), "more_body": bool(parts)}

    async def send(_message):
        await asyncio.sleep(wait_s if waits_for in ("download", "file") else 0)

    async def app(_scope, receive, send):
        while (await receive())["more_body"]:
            pass
        listener = asyncio.ensure_future(receive())
        for _ in range(int(20 / wait_s)):
            await asyncio.sleep(wait_s if waits_for == "program" else 0)
            await send({"type": kind, "more_body": True})
        listener.cancel()

    async with open_pool(1) as pool:
        scope = {"type": "http", "method": "POST", "path": "/0"}
        record_of(scope).slot_request = SlotRequest(began_at := lease_now_s(), None)
        shard = pool.rooms.executor.owned("0")
        assert await pool.shards.admit(shard, scope)
        slow = asyncio.ensure_future(pool.shards.serve(shard, app, scope, receive, send))
        assert await pool.send("1", 0) == 200
        expected_s = 20 if waits_for == "program" else 1
        assert lease_now_s() - began_at == pytest.approx(expected_s, abs=0.15)
        await slow
        await asyncio.gather(pool.send("1", 1), pool.send("2", 1))
        assert pool.most_running == 1


@pytest.mark.parametrize(("work_s", "expected_s"), [(0.5, 10.1), (0.05, 2)])
async def test_only_the_waits_of_an_uploads_handler_count_against_its_slot(work_s, expected_s):
    """The client sends a part each 0.1 s. A slower handler always finds the next one waiting."""
    parts = list(range(20, 0, -1))

    async def receive():
        await asyncio.sleep(max(0, began_at + 0.1 * parts.pop() - lease_now_s()))
        return {"type": "http.request", "more_body": bool(parts)}

    async def app(_scope, receive, _send):
        while parts:
            await receive()
            await asyncio.sleep(work_s)

    async with open_pool(1) as pool:
        scope = {"type": "http", "method": "POST", "path": "/0"}
        record_of(scope).slot_request = SlotRequest(began_at := lease_now_s(), None)
        shard = pool.rooms.executor.owned("0")
        assert await pool.shards.admit(shard, scope)
        upload = asyncio.ensure_future(pool.shards.serve(shard, app, scope, receive, None))
        assert await pool.send("1", 0) == 200
        assert lease_now_s() - began_at == pytest.approx(expected_s, abs=0.15)
        await upload


async def test_no_failure_or_cancellation_loses_a_slot():
    async with open_pool(1) as pool:
        failing = pool.send("0", 1, error=errors.Misdirected("from the handler"))
        running, waiting, just_granted, last = (pool.send("0", 1) for _ in range(4))
        with pytest.raises(errors.Misdirected):
            await failing
        await asyncio.sleep(0.5)
        waiting.cancel()
        running.cancel()
        await asyncio.sleep(0)
        just_granted.cancel()
        assert await last == 200
        assert [number for _, number in pool.began] == [0, 1, 4]
        assert not pool.rooms.executor.owned("0").activity.requests()


async def test_a_request_that_waits_too_long_gets_503_and_never_runs():
    async with open_pool(1, timeout_s=5) as pool:
        first, began_at = pool.send("0", 60), lease_now_s()
        assert await pool.send("1", 0) == 503
        assert lease_now_s() - began_at == pytest.approx(5, abs=0.1)
        assert (await first, pool.began) == (200, [("0", 0)])
        assert pool.shards.counts.errors == {"overloaded": 1}


async def test_a_full_queue_refuses_the_requests_of_the_hot_key(monkeypatch):
    monkeypatch.setattr(slots_module, "WAITING_MAX", 5)
    async with open_pool(1) as pool:
        requests = [pool.send(key, 1) for key in "000000012"]
        assert await asyncio.gather(*requests) == [200] * 4 + [503] * 3 + [200] * 2


@pytest.mark.parametrize("leaves_after_s", [1, 3], ids=["while it waits", "as it gets its slot"])
async def test_a_request_whose_client_has_left_never_runs(leaves_after_s):
    async with open_pool(1) as pool:
        has_left, first = asyncio.Event(), pool.send("0", 60)
        client = Mock(Client, client_left=has_left.wait)
        abandoned, last = pool.send("0", 1, client=client), pool.send("0", 1)
        await asyncio.sleep(1)
        if leaves_after_s == 3:
            first.cancel()
        has_left.set()
        await asyncio.sleep(1)
        first.cancel()
        await asyncio.gather(abandoned, last)
        assert [number for _, number in pool.began] == [0, 2]
        assert not pool.shards.counts.errors


async def test_a_request_whose_shard_closes_as_it_gets_its_slot_does_not_begin():
    async with open_pool(1) as pool:
        first, second = pool.send("1", 60), pool.send("0", 1)
        await asyncio.sleep(1)
        first.cancel()
        await asyncio.sleep(0)
        assert not pool.slots.waiting
        pool.rooms.executor.owned("0").activity.close()
        assert await second == REROUTED
        assert await pool.send("1", 0) == 200


async def test_the_time_in_slots_is_reported_while_requests_run():
    async with open_pool(3) as pool:
        for key, seconds in [("0", 10), ("0", 10), ("1", 1), ("2", 10)]:
            pool.send(key, seconds)
        await asyncio.sleep(2)
        assert pool.slots.take_held_time() == pytest.approx({"0": 4, "1": 1, "2": 1}, abs=0.05)
        await asyncio.sleep(3)
        assert pool.slots.take_held_time() == pytest.approx({"0": 6, "2": 3}, abs=0.05)


async def test_a_key_with_waiting_requests_is_neither_idle_nor_work_nor_a_connection():
    async with open_pool(1) as pool:
        pool.send("1", 20)
        pool.send("0", 1)
        await asyncio.sleep(10)
        activity = pool.rooms.executor.owned("0").activity
        assert (activity.idle_s, activity.work(), activity.is_connected) == (0, {}, False)


@pytest.mark.heavy
@pytest.mark.parametrize("event", ["balance", "drain", "exit"])
async def test_waiting_requests_follow_their_key_while_others_hold_all_slots(event):
    async with open_pool(1) as pool:
        other, waiting = pool.send("1", 8), [pool.send("0", 1) for _ in range(3)]
        await asyncio.sleep(1)
        if event == "balance":  # it takes the other shards too
            move_for_balance(pool.rooms.executor)
        else:
            pool.rooms.tasks.append(asyncio.create_task(pool.rooms.stop(event)))
        assert await asyncio.gather(*waiting) == [REROUTED] * 3
        assert not other.done()
        assert await other == 200


@pytest.mark.parametrize("seconds", [0.3, 2, 4.5])
async def test_a_key_whose_requests_always_overlap_moves_off_a_worker_with_a_queue(seconds):
    async with open_pool(4) as pool:
        rooms, requests = pool.rooms, []
        rooms.repeat(seconds / 4.2, lambda: requests.append(pool.send("0", seconds)))
        await asyncio.sleep(20)
        assert not pool.is_busy()
        shard, began_at = rooms.executor.owned("0"), lease_now_s()
        move_for_balance(rooms.executor)
        while shard in rooms.shards.running():
            assert not reported_work(rooms.executor)  # that would withdraw the move
            await asyncio.sleep(0.01)
        assert lease_now_s() - began_at < seconds + 0.1
        assert set(await asyncio.gather(*requests)) == {200, REROUTED}
        assert interruptions(rooms.cluster) == 0


async def test_without_a_queue_such_a_key_is_not_paused_for_balance():
    async with open_pool(16) as pool:
        pool.rooms.repeat(0.5, lambda: pool.send("0", 2))
        await asyncio.sleep(20)
        assert pool.is_busy()


@pytest.mark.heavy
@pytest.mark.parametrize("long_s", [12, 600])
async def test_a_key_is_not_paused_for_one_long_request_among_quick_ones(long_s):
    async with open_pool(2) as pool:
        pool.rooms.repeat(0.09, lambda: pool.send("1", 0.1))
        await pool.send("2", long_s)
        pool.send("0", long_s)
        await asyncio.sleep(2)
        assert pool.slots.waiting
        assert pool.is_busy()


async def test_a_pause_is_bounded_and_the_waiting_requests_then_run_in_order():
    async with open_pool(2) as pool:
        rooms = pool.rooms
        await asyncio.gather(*(pool.send("0", 2) for _ in range(4)))
        long, *others = [pool.send("0", seconds) for seconds in [60] + [2] * 5]
        await asyncio.sleep(0.5)
        move_for_balance(rooms.executor)
        await asyncio.sleep(3.5)
        assert pool.running == 1
        await asyncio.sleep(1.5)
        assert (pool.running, reported_work(rooms.executor)) == (2, ["POST /0"])
        assert await asyncio.gather(*others, long) == [200] * 6
        assert pool.began == sorted(pool.began)


@pytest.mark.parametrize("seconds", [0.1, 1.5])
async def test_the_exit_of_the_last_worker_runs_its_waiting_requests(seconds):
    async with open_pool(2) as pool:
        requests = [pool.send(key, seconds) for key in "001122" * 3]
        await asyncio.sleep(0.01)
        pool.slots.set_last_worker(is_last=True)
        await pool.rooms.executor.leave()
        assert await asyncio.gather(*requests) == [200] * 18
        assert (pool.most_running, pool.rooms.log) == (2, ["saved"] * 3)


async def test_that_exit_still_saves_in_time():
    async with open_pool(1, leave_timeout_s=10) as pool:
        requests = [pool.send("0", 0.7) for _ in range(30)]
        await asyncio.sleep(0.01)
        pool.slots.set_last_worker(is_last=True)
        began_at = lease_now_s()
        await pool.rooms.executor.leave()
        assert lease_now_s() - began_at < 9
        assert pool.rooms.log == ["saved"] * 3
        assert await requests[-1] == REROUTED

"""What a stop does with the messages that a WebSocket has queued, in virtual time."""

import asyncio

import pytest

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.serving import open_requests
from shard_coordinator.executor.shards import work
from tests.asgi.rooms import Client, open_rooms
from tests.client.executor.runs.run_kinds import failed_stops, move_for_balance, reported_work

EVENTS = ["balance", "restart", "drain", "exit"]


def is_busy(rooms):
    runner = rooms.executor._components.runner
    return bool(runner.waits.busy(runner.lookups.in_use(), lease_now_s()))


@pytest.mark.heavy
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("count", [1, 2, 3, 33, 90])
async def test_a_stop_answers_a_short_backlog(event, count, caplog):
    async with open_rooms() as rooms:
        client = rooms.connect(rooms.echo, *["0.01"] * count)
        assert await rooms.stop(event) < 0.011 * count + 0.15
        assert client.received == [*["0.01"] * count, 1012]
    assert "dropped" not in caplog.text


@pytest.mark.heavy
@pytest.mark.parametrize("event", ["drain", "exit"])
@pytest.mark.parametrize(("part", "delay_s"), [(50, 0.03), (1, 0.005)])
@pytest.mark.parametrize("padding", [0, 50_000])
async def test_a_backlog_may_reach_the_server_in_parts(event, part, delay_s, padding):
    text, parts = "0.01" + " " * padding, [part] * (450 // part)

    async def serve(app, scope, receive, send):
        async def receive_and_refill():
            if client._unread.empty() and parts:
                await asyncio.sleep(delay_s)
                for _ in range(parts.pop()):
                    client.send(text)
            return await receive()

        await rooms.shards.serve(rooms.executor.owned("0"), app, scope, receive_and_refill, send)

    async with open_rooms() as rooms:
        client = Client(serve, rooms.echo, [text] * 50)
        await rooms.stop(event)
        await client.task
        assert (client.received.count(text), client.received[-1]) == (500, 1012)


@pytest.mark.heavy
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("round_trip_s", [0.0002, 0.03])
@pytest.mark.parametrize(
    ("window", "text"),
    [(2, "0.02"), (3, "0.02"), (200, "0.001"), (10, "0.02" + " " * 500_000)],
    ids=["2", "3", "200", "large"],
)
async def test_messages_that_responses_prompt_do_not_prolong_a_backlog(
    event, round_trip_s, window, text, caplog
):
    async with open_rooms() as rooms:
        client = rooms.connect(rooms.echo, *[text] * window)
        client.round_trip_s = round_trip_s
        await asyncio.sleep(3)
        arrived = len(client.received) + client._unread.qsize()
        assert await rooms.stop(event) < window * float(text) + 0.45
        assert client.received.count(text) >= arrived
    assert "dropped" not in caplog.text


@pytest.mark.parametrize(("window", "text"), [(3, "0.02"), (3, "0.7"), (200, "0.02")])
async def test_balancing_moves_rooms_whose_clients_keep_messages_in_flight(window, text):
    async with open_rooms(policy={"balancer": {"mode": "on"}}, count=4) as rooms:
        for key in "0123":
            rooms.connect(rooms.echo, *[text] * window, key=key).round_trip_s = 0.002
        await rooms.cluster.until(lambda: reported_work(rooms.executor) or "saved" in rooms.log)
        assert not reported_work(rooms.executor)  # that would withdraw the move
        await rooms.cluster.until(lambda: rooms.log.count("saved") == 2)


@pytest.mark.heavy
async def test_messages_in_flight_leave_no_shard_busy_after_a_withdrawn_move():
    async with open_rooms(policy={"balancer": {"mode": "on"}}, count=4) as rooms:
        for key in "0123":
            rooms.talk(rooms.echo, "0.02", key=key).send("0.02")
            rooms.connect(rooms.echo, *["0.01"] * 2000, key=key)
        await rooms.cluster.until(lambda: is_busy(rooms))
        await asyncio.sleep(21)
        assert not is_busy(rooms)
        await rooms.cluster.until(lambda: rooms.log.count("saved") == 2)


@pytest.mark.parametrize("event", EVENTS)
async def test_a_client_that_goes_on_at_its_own_pace_does_not_prolong_a_backlog(event):
    async with open_rooms() as rooms:
        client = rooms.connect(rooms.echo, *["0.002"] * 100)
        rooms.repeat(0.005, lambda: client.send("0.001"))
        assert await rooms.stop(event) < 0.4
        assert client.received.count("0.002") == 100


async def drain(rooms, within_s):
    await rooms.cluster.operator().drain_executor("test", "a", reason="test")
    await rooms.cluster.until(lambda: "saved" in rooms.log, within_s=within_s)
    await asyncio.gather(*(client.task for client in rooms.clients))


@pytest.mark.heavy
@pytest.mark.parametrize(("text", "count"), [("0.01", 3000), ("0.7", 20), ("0.2", 600), ("6", 20)])
async def test_a_drain_answers_a_long_backlog_and_serves_the_room_meanwhile(text, count, caplog):
    async with open_rooms() as rooms:
        client = rooms.connect(rooms.echo, *[text] * count)
        other = rooms.talk(rooms.echo, "0.01", round_trip_s=1)
        rooms.send_requests(1, lambda: asyncio.sleep(0.01))
        await asyncio.sleep(0.1)
        draining = asyncio.create_task(drain(rooms, float(text) * count + 2))
        await asyncio.sleep(12)
        assert reported_work(rooms.executor)  # for the operator who waits
        await draining
        assert client.received == [*[text] * count, 1012]
        assert len(other.received) > 0.9 * float(text) * count
        assert rooms.longest_pause_s < 0.6
        assert await failed_stops(rooms.cluster) == []
    assert "dropped" not in caplog.text


async def test_a_drain_answers_the_slow_messages_that_fit_its_limit(caplog):
    async with open_rooms(finish_timeout_s=30) as rooms:
        client = rooms.connect(rooms.echo, *["0.7"] * 100)
        assert await rooms.stop("drain") < 30.5
        assert client.received.count("0.7") > 30
        assert not rooms.shards.counts.errors
    assert caplog.text.count("websocket_backlog_dropped") == 1


async def test_a_client_that_always_sends_too_fast_delays_a_drain_only_until_its_limit():
    async with open_rooms(finish_timeout_s=60) as rooms:
        client = rooms.connect(rooms.echo, *["0.05"] * 2000)
        rooms.repeat(0.04, lambda: client.send("0.05"))
        await drain(rooms, 61)


@pytest.mark.heavy
@pytest.mark.parametrize(("text", "count", "slow_count"), [("0.2", 300, 15), ("0.005", 12000, 14)])
async def test_a_long_backlog_delays_slow_and_new_sockets_only_briefly(text, count, slow_count):
    async with open_rooms() as rooms:
        shard, scope = rooms.executor.owned("0"), {"type": "websocket"}
        client = rooms.connect(rooms.echo, *[text] * count)
        slow = rooms.talk(rooms.echo, "3", round_trip_s=0.5)
        draining = asyncio.create_task(drain(rooms, 62))
        await asyncio.sleep(9)
        assert await rooms.shards.admit(shard, scope)
        new = rooms.talk(rooms.echo, "5", round_trip_s=0.5)
        await asyncio.sleep(49)
        assert not await rooms.shards.admit(shard, scope)
        await draining
        assert client.received == [*[text] * count, 1012]
        assert slow.received.count("3") >= slow_count
        assert new.received.count("5") >= 8
        assert not rooms.shards.counts.errors


async def test_a_backlog_that_is_slower_than_earlier_messages_keeps_no_socket_out():
    async with open_rooms() as rooms:
        client = rooms.connect(rooms.echo, *["0.001"] * 2000)
        await asyncio.sleep(10)
        for _ in range(20):
            client.send("3")
        draining = asyncio.create_task(drain(rooms, 62))
        await asyncio.sleep(6)
        assert await rooms.shards.admit(rooms.executor.owned("0"), {"type": "websocket"})
        await draining
        assert client.received.count("3") == 20


async def test_a_backlog_delays_the_end_of_its_shard_only_as_long_as_a_message(monkeypatch):
    async with open_rooms() as rooms:
        reconciler = type(rooms.executor._components.runner.reconciler)
        monkeypatch.setattr(reconciler, "release_cause", lambda *_: "end")
        rooms.connect(rooms.echo, *["0.2"] * 300)
        await drain(rooms, 8.5)


async def test_a_long_backlog_closes_no_socket_whose_client_reads_slowly():
    async with open_rooms() as rooms:
        rooms.connect(rooms.echo, *["0.2"] * 100)
        other = rooms.connect(rooms.echo)
        draining = asyncio.create_task(drain(rooms, 22))
        await asyncio.sleep(5)
        other.send_s = 2
        other.send("0.01")
        await draining
        assert other.received == ["0.01", 1012]


async def test_a_long_backlog_pauses_no_requests_after_holds_that_failed(monkeypatch):
    monkeypatch.setattr(work, "_FAILED_HOLDS_MAX", 0)
    async with open_rooms() as rooms:
        rooms.connect(rooms.echo, *["0.2"] * 300)
        rooms.send_requests(1, lambda: asyncio.sleep(0.01))
        await drain(rooms, 62)
        assert rooms.longest_pause_s < 9


async def test_a_backlog_that_begins_after_the_idle_sockets_closed_gets_the_time_of_a_message():
    async with open_rooms() as rooms:
        busy, idle = rooms.connect(rooms.echo, "0.01"), rooms.connect(rooms.echo)
        rooms.connect(rooms.echo, "1")
        draining = asyncio.create_task(drain(rooms, 10))
        await asyncio.sleep(0.5)
        busy.send("3")  # it is served, and turns out slow
        await rooms.cluster.until(lambda: idle.received == [1012])
        for _ in range(300):
            busy.send("0.2")
        await draining
        assert busy.received.count("0.2") > 10


async def test_a_drain_beside_a_client_with_slow_messages_in_flight_waits_for_them_once():
    async with open_rooms() as rooms:
        client = rooms.connect(rooms.echo, *["0.4"] * 50)
        client.round_trip_s = 0.002
        await drain(rooms, 22)


@pytest.mark.parametrize(("event", "within_s"), [("exit", 8.5), ("failing health check", 24)])
async def test_an_exit_or_a_failing_health_check_ends_a_drains_wait_for_a_backlog(event, within_s):
    async with open_rooms() as rooms:
        rooms.connect(rooms.echo, *["0.2"] * 600)
        draining = asyncio.create_task(drain(rooms, 20 + within_s))
        await asyncio.sleep(20)
        if event == "exit":
            await rooms.executor.leave()
        else:
            rooms.executor._components.runner.waits.set_unhealthy(lease_now_s(), 20)
        await draining


@pytest.mark.heavy
@pytest.mark.parametrize(("message_s", "count"), [("0.01", 2000), ("2", 10), ("30", 1)])
async def test_balancing_gives_way_to_a_long_backlog(message_s, count):
    async with open_rooms(policy={"balancer": {"mode": "on"}}, count=4) as rooms:
        clients = [rooms.connect(rooms.echo, *[message_s] * count, key=key) for key in "0123"]
        await rooms.cluster.until(lambda: is_busy(rooms))
        await rooms.cluster.until(lambda: all(len(one.received) >= count for one in clients))
        assert all(one.received[:count] == [message_s] * count for one in clients)
        await asyncio.sleep(1)
        assert not is_busy(rooms)
        await asyncio.sleep(120)
        assert rooms.log.count("saved") == 2


@pytest.mark.parametrize("texts", [["0.01"] * 2000, ["20"], ["10"] * 2], ids=len)
async def test_a_balancing_move_that_is_not_withdrawn_waits_for_all_messages(texts):
    async with open_rooms() as rooms:
        client, idle = rooms.connect(rooms.echo, *texts), rooms.connect(rooms.echo)
        await asyncio.sleep(0.1)
        move_for_balance(rooms.executor)
        await asyncio.sleep(19)
        assert reported_work(rooms.executor)
        assert idle.received == []
        await asyncio.sleep(2)
        assert (client.received, rooms.log[-1]) == ([*texts, 1012], "saved")


@pytest.mark.heavy
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("responds_first", [False, True])
async def test_nearby_clients_that_wait_for_each_response_have_no_backlog(event, responds_first):
    async def handle(socket):
        async for text in socket.iter_text():
            await asyncio.sleep(0.01 * (not responds_first))
            await socket.send_text(text)
            await asyncio.sleep(0.01 * responds_first)
            rooms.log.append(text)

    async with open_rooms() as rooms:
        clients = []
        for _ in range(5):
            clients.append(rooms.talk(handle, "x", round_trip_s=0.0002))
            await asyncio.sleep(0.703)
        assert not is_busy(rooms)
        assert await rooms.stop(event) < 0.35
        assert sum(one.received.count("x") for one in clients) == rooms.log.count("x")


@pytest.mark.heavy
@pytest.mark.parametrize("event", EVENTS)
async def test_many_clients_whose_messages_arrive_in_pairs_hardly_delay_a_stop(event):
    async with open_rooms() as rooms:
        for _ in range(30):
            client = rooms.connect(rooms.echo)
            rooms.repeat(0.05, lambda client=client: [client.send("0.002") for _ in range(2)])
            await asyncio.sleep(0.0017)
        await asyncio.sleep(1)
        assert await rooms.stop(event) < 0.3


@pytest.mark.heavy
@pytest.mark.parametrize("request_s", [0, 0.1, 1.5])
@pytest.mark.parametrize("message_s", ["0.01", "0.19", "0.45"])
@pytest.mark.parametrize("has_state_generator", [False, True])
async def test_an_exit_beside_an_endless_backlog_saves_within_ten_seconds(
    message_s, request_s, has_state_generator, caplog
):
    async with open_rooms() as rooms:
        rooms.connect(rooms.echo, *[message_s] * 2000)
        rooms.connect(rooms.echo, "3")
        if request_s:
            rooms.send_requests(0.1, lambda: asyncio.sleep(request_s))
        if has_state_generator:
            rooms.executor._components.runner.waits.end_messages_at(
                lease_now_s() + 8.25, lease_now_s() + 5
            )
        assert 4 < await rooms.stop("exit") < (6.6 if has_state_generator else 8.7)
        assert not rooms.shards.counts.errors
    assert caplog.text.count("websocket_backlog_dropped") == 1


@pytest.mark.parametrize(("count", "text"), [(20, "0.35"), (750, "0.01"), (3500, "0.002")])
async def test_an_exit_with_a_generator_answers_a_backlog_that_ends_in_time(count, text, caplog):
    async with open_rooms() as rooms:
        client = rooms.connect(rooms.echo, *[text] * count)
        rooms.executor._components.runner.waits.end_messages_at(
            lease_now_s() + 8.25, lease_now_s() + 5
        )
        await rooms.stop("exit")
        assert client.received == [*[text] * count, 1012]
    assert "dropped" not in caplog.text


async def test_a_sticky_sessions_backlog_is_answered_at_an_exit():
    async with open_rooms() as rooms:
        sessions = open_requests.OpenRequests(None, RequestCounts())
        client = Client(sessions.serve, rooms.echo, ["0.01"] * 300)
        await asyncio.sleep(0.5)
        await asyncio.gather(sessions.finish(lease_now_s() + 60), client.task)
        assert client.received == [*["0.01"] * 300, 1012]

"""What a stop does with the messages that a WebSocket has queued, in virtual time."""

import asyncio

import pytest

from shard_coordinator._support.clock import lease_now_s
from shard_coordinator.asgi.base.counts import RequestCounts
from shard_coordinator.asgi.serving import open_requests
from tests.asgi.rooms import Client, open_rooms
from tests.client.executor.runs.run_kinds import move_for_balance, reported_work

EVENTS = ["balance", "restart", "drain", "exit"]


def is_busy(rooms):
    runner = rooms.executor._components.runner
    return bool(runner.waits.busy(runner.in_use(), lease_now_s()))


@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("count", [1, 2, 3, 33, 90])
async def test_a_stop_answers_a_short_backlog(event, count, caplog):
    async with open_rooms() as rooms:
        client = rooms.connect(rooms.echo, *["0.01"] * count)
        assert await rooms.stop(event) < 0.011 * count + 0.15
        assert client.received == [*["0.01"] * count, 1012]
    assert "dropped" not in caplog.text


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


async def test_a_drain_answers_the_slow_messages_that_fit():
    async with open_rooms() as rooms:
        fits, exceeds = (rooms.connect(rooms.echo, *["0.7"] * count) for count in (10, 20))
        assert await rooms.stop("drain") < 8.25
        assert (fits.received.count("0.7"), exceeds.received.count("0.7")) == (10, 11)
        assert not rooms.shards.counts.errors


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


@pytest.mark.parametrize("event", EVENTS)
async def test_many_clients_whose_messages_arrive_in_pairs_hardly_delay_a_stop(event):
    async with open_rooms() as rooms:
        for _ in range(30):
            client = rooms.connect(rooms.echo)
            rooms.repeat(0.05, lambda client=client: [client.send("0.002") for _ in range(2)])
            await asyncio.sleep(0.0017)
        await asyncio.sleep(1)
        assert await rooms.stop(event) < 0.3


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
            rooms.executor._components.end_messages_at(lease_now_s() + 8.25)
        assert await rooms.stop("exit") < 8.7
        assert not rooms.shards.counts.errors
    assert caplog.text.count("websocket_backlog_dropped") == 1


async def test_a_sticky_sessions_backlog_is_answered_at_an_exit():
    async with open_rooms() as rooms:
        sessions = open_requests.OpenRequests(None, RequestCounts())
        client = Client(sessions.serve, rooms.echo, ["0.01"] * 300)
        await asyncio.sleep(0.5)
        await asyncio.gather(sessions.finish(lease_now_s() + 60), client.task)
        assert client.received == [*["0.01"] * 300, 1012]

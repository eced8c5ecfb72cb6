"""Fuzz targets for the link that carries calls, on both of its ends and without sockets.

The first byte of an input sets how the rest is split into reads. No input may cause an exception,
and no call may begin without a valid ticket.
"""

import asyncio
import contextlib
from types import SimpleNamespace
from typing import Final

import msgspec

from shard_coordinator import Executor, Method, errors
from shard_coordinator.executor.calls.port import CallPort
from shard_coordinator.executor.calls.stages import Stages
from shard_coordinator.link import call_frames as frames
from shard_coordinator.link.call_frames import Answer, Ask, Drop, Outcome, Tickets
from shard_coordinator.link.wire import Wire
from shard_coordinator.routing.call_links import CallLink
from shard_coordinator.routing.methods import read_answer
from shard_coordinator.testing import LoneShard
from shard_coordinator.values.errors import describe_error
from shard_coordinator.wire.call_tickets import digest_of, ticket_for
from tests.fuzz.target import Target, run
from tests.fuzz.targets import split_into_reads
from tests.fuzz.worker_link import Connection, messages_in, pack, stream

TICKET: Final = str(ticket_for("key", "address"))
HANDSHAKE: Final = ("", TICKET)
METHOD: Final = Method[list[int], int]("sum", raises=(KeyError,))


async def serve(data: bytes) -> tuple[Connection, list[object]]:
    """Send the input to an owner of the key "owned". Return the requests that it has handled."""
    executor, handled = Executor("http://node.test", namespace="test"), []

    @executor.serve(METHOD)
    async def handle(_shard, numbers):
        handled.append(numbers)
        if len(numbers) > 2:
            await asyncio.sleep(0)
        return sum(numbers)

    joined = asyncio.Event()
    joined.set()
    response = SimpleNamespace(ticket_digests=[digest_of(TICKET)], check_ports=None)
    runner, shards = executor._components.runner, {"owned": LoneShard("owned")}
    runner = SimpleNamespace(
        lookups=SimpleNamespace(owned=shards.get, admitting=lambda key, _rank: shards.get(key)),
        requests=runner.requests,
        pacer=runner.pacer,
        participants=runner.participants,
    )
    receiver = SimpleNamespace(arrival=lambda *_: asyncio.sleep(0))
    heartbeats = SimpleNamespace(
        joined=joined, response=response, send_now=lambda: None, body=SimpleNamespace()
    )
    served = executor._served
    stages = Stages(served, runner, receiver, None, None, namespace="test", interceptors=())
    port = CallPort(SimpleNamespace(heartbeats=heartbeats), stages, stages.begin)
    connection = Connection(Wire(port._connected))
    tasks = [*port._connections]
    await connection.receive(split_into_reads(data))
    await asyncio.gather(*tasks)
    assert connection.error is None
    assert executor._served[METHOD.name].counts == {}
    return connection, handled


def has_ticket(data: bytes) -> bool:
    with contextlib.suppress(IndexError, *frames.UNREADABLE):
        _, tickets = msgspec.msgpack.decode(messages_in(data)[0], type=tuple[str, str])
        return TICKET in tickets.split(" ")[: frames.TICKETS_MAX]
    return False


def fuzz_handshake(data: bytes) -> None:
    """The input is all that an unknown peer sends."""
    connection, handled = run(serve(data))
    if not has_ticket(data[1:]):
        assert (connection.wire.link, handled) == (None, [])


def fuzz_owner(data: bytes) -> None:
    """The input follows a valid handshake. Each answer is readable, and belongs to a call."""
    connection, handled = run(serve(data[:1] + stream(HANDSHAKE) + data[1:]))
    asked = []
    with contextlib.suppress(*frames.UNREADABLE):
        for batch in filter(None, messages_in(data[1:])):
            asked += [one.number for one in frames.decode_from_caller(batch) if type(one) is Ask]
    for batch in messages_in(connection.written)[1:]:
        assert all(answer.number in asked for answer in frames.decode_from_owner(batch))
    assert len(handled) <= len(asked)


class Call:
    is_sent = False

    def __init__(self) -> None:
        self.frame, self.ends = ask(0), []
        self.answer = self.retry = self.lose = self.ends.append

    def go_on(self, _answer: Answer) -> None:
        """Like any call that has opened no stream, ignore an item."""


def fuzz_caller(data: bytes) -> None:
    """The input answers three calls. Each ends once, and with a value or a documented error."""

    async def call() -> list[Call]:
        connection, calls = Connection(Wire()), [Call(), Call(), Call()]
        link = CallLink(connection.wire, SimpleNamespace(note_refusal=lambda: None))
        connection.wire.attach(link)
        for one in calls:
            link.add(one, may_flush=False)
        link.flush()
        await connection.receive(split_into_reads(data))
        assert connection.error is None
        return calls

    for one in run(call()):
        [end] = one.ends
        if isinstance(end, Answer):
            with contextlib.suppress(KeyError, errors.ShardCoordinatorError):
                assert type(read_answer(METHOD, "key", end)) is int


def ask(number: int, key: str = "owned", value: object = (1, 2), method: str = "sum") -> Ask:
    return Ask(number, method, key, pack(value), 30.0, True, (1.5, -1, 0))


MODULES: Final = tuple(
    f"shard_coordinator.{one}"
    for one in ("link", "executor.calls", "routing.call_links", "routing.methods")
)
TARGETS: Final = {
    "call_handshake": Target(
        fuzz_handshake,
        MODULES,
        [
            b"\xff" + stream(HANDSHAKE, [ask(1)]),
            b"\x1f" + stream(("", f"old {TICKET}")),
            b"\xff" + stream(("", digest_of(TICKET)), [Tickets(TICKET), ask(1)]),
            b"\xff" + stream([ask(1)]),
        ],
    ),
    "call_owner": Target(
        fuzz_owner,
        MODULES,
        [
            b"\xff" + stream([ask(1), ask(2, "elsewhere"), ask(3, value="x"), ask(4, method="?")]),
            b"\x1f" + stream([ask(1, value=[1, 2, 3]), Drop(1), Drop(9)], []) + bytes(4),
            b"\xff" + stream([Tickets("old"), ask(1), Tickets(TICKET), ask(2)]),
            b"\xff" + stream([ask(1, value=[1, 2, 3]), ask(1)]),
        ],
    ),
    "call_caller": Target(
        fuzz_caller,
        MODULES,
        [
            *(b"\xff" + stream([Answer(1, outcome, pack(3))]) for outcome in Outcome),
            b"\x1f" + stream([Answer(2, Outcome.RAISED, pack(describe_error(KeyError("k"))))], []),
        ],
    ),
}

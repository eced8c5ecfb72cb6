"""What the two ends of a link do when the socket is full, or the other end says goodbye."""

import asyncio
from types import SimpleNamespace

import pytest

from shard_coordinator.executor.calls import owner_link
from shard_coordinator.executor.calls.incoming import Phase
from shard_coordinator.executor.calls.owner_link import OwnerLink
from shard_coordinator.link import call_frames as frames
from shard_coordinator.link.call_frames import Answer, Ask, Outcome
from shard_coordinator.link.wire import Wire
from shard_coordinator.routing.call_links import CallLink
from shard_coordinator.wire.call_tickets import digest_of
from tests.fuzz.call_link import Call, ask
from tests.fuzz.worker_link import Connection, messages_in, stream


def caller_end():
    connection = Connection(Wire())
    keys = SimpleNamespace(note_refusal=lambda: None)
    return connection, connection.wire.attach(CallLink(connection.wire, keys))


def owner_end():
    connection, begun = Connection(Wire()), []
    link = OwnerLink(connection.wire, "ticket", lambda: [digest_of("ticket")], begun.append)
    return connection, connection.wire.attach(link), begun


def written(connection, decode):
    return [frame for batch in messages_in(connection.written) for frame in decode(batch)]


async def test_calls_of_one_iteration_share_a_write():
    connection, link = caller_end()
    for _ in range(100):
        link.add(Call(), may_flush=True)
    await asyncio.sleep(0)
    sizes = [len(frames.decode_from_caller(batch)) for batch in messages_in(connection.written)]
    assert sizes == [1, 99]  # the first has found the link idle


async def test_a_call_behind_a_full_socket_is_not_sent_until_there_is_room():
    connection, link = caller_end()
    connection.wire.pause_writing()
    withdrawn, waiting = Call(), Call()
    for call in (withdrawn, waiting):
        link.add(call, may_flush=True)
    await asyncio.sleep(0)
    assert (connection.written, waiting.is_sent) == (b"", False)
    link.withdraw(withdrawn)
    connection.wire.resume_writing()
    await asyncio.sleep(0)
    assert [frame.number for frame in written(connection, frames.decode_from_caller)] == [2]


@pytest.mark.parametrize(("has_goodbye", "ends"), [(False, "lose retry"), (True, "retry retry")])
async def test_only_a_goodbye_lets_a_written_call_be_sent_again(has_goodbye, ends):
    (connection, link), seen = caller_end(), []
    for _ in ("written", "queued"):
        call = Call()
        call.lose, call.retry = lambda _: seen.append("lose"), lambda _: seen.append("retry")
        link.add(call, may_flush=True)
    if has_goodbye:
        connection.wire.data_received(stream([Answer(0, Outcome.GOODBYE, b"")]))
    connection.wire.abort()
    assert seen == ends.split()


async def test_a_goodbye_covers_no_call_that_has_begun_and_lets_no_other_begin():
    connection, link, begun = owner_end()
    connection.wire.data_received(stream([ask(1), ask(2)]))
    begun[0].phase = Phase.BEGUN
    link.say_goodbye()
    link.flush()
    connection.wire.data_received(stream([ask(3)]))
    answers = [(one.number, one.outcome) for one in written(connection, frames.decode_from_owner)]
    assert answers == [(1, Outcome.UNKNOWN), (0, Outcome.GOODBYE)]
    assert [call.is_over for call in begun] == [True, True]


async def test_an_owner_begins_no_calls_for_a_router_that_reads_no_answers(monkeypatch):
    monkeypatch.setattr(owner_link, "_REJECTIONS_MAX", 1)
    connection, _, begun = owner_end()
    connection.get_write_buffer_size = lambda: 1 << 30
    connection.wire.pause_writing()
    connection.wire.data_received(stream([ask(1)]))
    [answer] = written(connection, frames.decode_from_owner)
    assert (answer.outcome, connection.is_closed) == (Outcome.REJECTED, False)
    connection.wire.data_received(stream([ask(2)]))
    assert (begun, connection.is_closed) == ([], True)


async def test_an_owner_keeps_no_message_above_the_limit():
    connection, _, _ = owner_end()
    connection.wire.data_received((1 << 31).to_bytes(4) + bytes(frames.BATCH_BYTES_MAX))
    assert connection.is_closed


def test_a_later_version_may_add_fields_to_a_call():
    extended = frames.encode([[0, 1, "sum", "key", b"", 1.0, True, None, "new"]])
    assert frames.decode_from_caller(extended) == [Ask(1, "sum", "key", b"", 1.0, True, None)]


async def test_an_open_link_takes_calls_only_while_its_ticket_is_valid():
    connection, _, begun = owner_end()
    renewals = [frames.Tickets("ended"), ask(1), frames.Tickets("ended ticket"), ask(2)]
    connection.wire.data_received(stream(renewals))
    assert [call.frame.number for call in begun] == [2]
    [answer] = written(connection, frames.decode_from_owner)
    assert (answer.number, answer.outcome) == (1, Outcome.NO_TICKET)

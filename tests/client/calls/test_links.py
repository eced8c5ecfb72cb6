"""What the two ends of a link do when the socket is full, or the other end says goodbye."""

import asyncio
from types import SimpleNamespace

import pytest

from shard_coordinator.executor.calls import owner_link, unread
from shard_coordinator.executor.calls.incoming import Phase
from shard_coordinator.executor.calls.owner_link import OwnerLink
from shard_coordinator.link import call_frames as frames
from shard_coordinator.link.call_frames import Answer, Ask, Outcome
from shard_coordinator.link.wire import Wire
from shard_coordinator.routing import call_links
from shard_coordinator.routing.call_links import CallLink
from shard_coordinator.wire.call_tickets import digest_of
from tests.fuzz.call_link import Call, ask
from tests.fuzz.worker_link import Connection, messages_in, stream
from tests.waiting import until


def caller_end():
    connection = Connection(Wire())
    keys = SimpleNamespace(note_refusal=lambda: None)
    return connection, connection.wire.attach(CallLink(connection.wire, keys))


def owner_end(memory=None):
    connection, begun, memory = Connection(Wire()), [], memory or unread.SharedMemory()
    link = OwnerLink(connection.wire, "ticket", lambda: [digest_of("ticket")], begun.append, memory)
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
    monkeypatch.setattr(owner_link, "_BACKLOG_BYTES_MAX", 100)
    connection, link, begun = owner_end()
    connection.wire.pause_writing()
    link.answer(9, Outcome.RETURNED, bytes(101))
    connection.wire.data_received(stream([ask(1)]))
    assert (begun, link.channels, connection.is_closed) == ([], {}, False)
    connection.wire.data_received(stream([ask(2)]))
    assert (begun, connection.is_closed) == ([], True)


@pytest.fixture
def little_memory(monkeypatch):
    monkeypatch.setattr(unread, "_MEMORY_BYTES_MAX", 5000)
    monkeypatch.setattr(unread, "_OWN_BYTES", 1500)
    return unread.SharedMemory()


async def test_unread_answers_of_all_links_take_bounded_memory_and_arrive_whole(little_memory):
    ends = [owner_end(little_memory) for _ in range(3)]
    answers = [Answer(number, 0, bytes([number]) * 1000) for number in range(1, 51)]
    for connection, link, _ in ends:
        connection.wire.pause_writing()
        for answer in answers:
            link.answer(answer.number, Outcome.RETURNED, answer.value)
        assert connection.written == b""
    assert 5000 < little_memory.size < 5000 + 2 * 1500
    for connection, _, _ in ends:
        connection.wire.resume_writing()
        await asyncio.sleep(0)
        assert written(connection, frames.decode_from_owner) == answers
    assert little_memory.size == 0


async def test_a_goodbye_follows_the_unread_answers():
    connection, link, _ = owner_end()
    connection.wire.pause_writing()
    link.answer(1, Outcome.RETURNED, b"")
    connection.wire.resume_writing()
    link.dismiss()
    await asyncio.sleep(0)
    link.dismiss()
    outcomes = [one.outcome for one in written(connection, frames.decode_from_owner)]
    assert (outcomes, connection.is_closed) == ([Outcome.RETURNED, Outcome.GOODBYE], True)


@pytest.mark.parametrize("cause", ["the limit", "no folder"])
async def test_unread_answers_without_room_end_only_their_own_link(
    little_memory, monkeypatch, tmp_path, caplog, cause
):
    if cause == "the limit":
        monkeypatch.setattr(unread, "_FILE_BYTES_MAX", 5000)
    else:
        monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    (full, link, _), (other, other_link, _) = owner_end(little_memory), owner_end(little_memory)
    for connection in full, other:
        connection.wire.pause_writing()
    other_link.answer(1, Outcome.RETURNED, bytes(1000))
    for number in range(20):
        link.answer(number, Outcome.RETURNED, bytes(1000))
    link.say_goodbye()
    await asyncio.sleep(0)
    assert (full.is_closed, full.written, other.is_closed) == (True, b"", False)
    assert caplog.text.count("unread_answers_dropped") == 1
    other.wire.abort()
    assert little_memory.size == 0


@pytest.mark.parametrize(("is_closed", "ends"), [(True, ["retry"]), (False, [])])
async def test_a_call_after_a_pause_is_written_only_once_its_owner_has_responded(
    monkeypatch, is_closed, ends
):
    (connection, link), call, seen = caller_end(), Call(), []
    call.lose, call.retry = lambda _: seen.append("lose"), lambda _: seen.append("retry")
    now = call_links.lease_now_s
    monkeypatch.setattr(call_links, "lease_now_s", lambda: now() + 28)
    link.add(call, may_flush=True)
    connection.wire.data_received(stream([]))  # sent before the pause
    await until(lambda: connection.written)
    assert (messages_in(connection.written), call.is_sent) == ([b""], False)
    if is_closed:
        connection.wire.abort()
    else:
        connection.wire.data_received(stream([]))
    await asyncio.sleep(0)
    assert (seen, call.is_sent) == (ends, not is_closed)


async def test_an_owner_keeps_no_message_above_the_limit():
    connection, _, _ = owner_end()
    connection.wire.data_received((1 << 31).to_bytes(4) + bytes(frames.BATCH_BYTES_MAX))
    assert connection.is_closed


def test_a_later_version_may_add_fields_to_a_call():
    extended = frames.encode([[0, 1, "sum", "key", b"", 1.0, True, None, 0, b"", b"", None, "new"]])
    assert frames.decode_from_caller(extended) == [Ask(1, "sum", "key", b"", 1.0, True, None)]


async def test_an_open_link_takes_calls_only_while_its_ticket_is_valid():
    connection, _, begun = owner_end()
    renewals = [frames.Tickets("ended"), ask(1), frames.Tickets("ended ticket"), ask(2)]
    connection.wire.data_received(stream(renewals))
    assert [call.frame.number for call in begun] == [2]
    [answer] = written(connection, frames.decode_from_owner)
    assert (answer.number, answer.outcome) == (1, Outcome.NO_TICKET)

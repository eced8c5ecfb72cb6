"""Repeats and messages pass the tracers and the interceptors."""

import asyncio
import contextlib

import pytest

from tests.client.calls.tracers import Spans
from tests.client.once.bank import RejectedError, send


async def test_a_message_begins_a_trace_with_a_link_to_its_senders(bank, monkeypatch):
    spans = Spans(monkeypatch)
    await bank.add()
    await bank.ask("ann", "pay", send("bob", "credit"))
    await bank.cluster.until(lambda: bank.saved("bob"))
    await asyncio.sleep(1)
    works = [span for span in spans.finished() if span.name == "test/work"]
    _, sender, message = works
    assert [span.kind.name for span in works] == ["CLIENT", "SERVER", "CONSUMER"]
    assert message.parent is None
    assert [link.context.span_id for link in message.links] == [sender.context.span_id]
    saves = [span.parent.span_id for span in spans.finished() if span.name == "save"]
    assert saves == [sender.context.span_id, message.context.span_id]


async def test_an_interceptor_guards_a_repeat_and_can_tell_a_message(bank):
    seen, is_allowed = [], True

    @contextlib.contextmanager
    def guard(call):
        if not (is_allowed or call.is_message):
            raise RejectedError("who are you")
        try:
            yield
        except RejectedError as error:
            seen.append(str(error))

    await bank.add(interceptors=[guard])
    bank.errors["overdrawn"] = RejectedError
    for _ in range(2):
        with pytest.raises(RejectedError):
            await bank.ask("ann", "overdrawn", id="first")
    assert (seen, bank.runs["overdrawn"]) == (["overdrawn"] * 2, 1)
    later = send("bob", "credit", after=5)
    await bank.ask("ann", "pay", later, id="second")
    is_allowed = False
    with pytest.raises(RejectedError, match="who are you"):
        await bank.ask("ann", "pay", later, id="second")
    await bank.cluster.until(lambda: bank.saved("bob"))

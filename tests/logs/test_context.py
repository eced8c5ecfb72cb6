"""`ContextFilter` adds the current request's IDs, and fields from a callback, to a log record."""

import asyncio
import logging
from collections.abc import Iterator
from typing import Any

import pytest

from coordinator.logs import REQUEST_ID, TRACE_ID
from coordinator.logs.context import ContextFilter
from tests.api.nodes import cluster_settings, running_nodes
from tests.logs.records import as_json, as_text, make_record
from tests.waiting import until

NAMESPACE_SETTINGS = """
[namespaces.orders]
kind = "open"
policy = { lease_ttl_s = 1.0, heartbeat_interval_s = 0.5 }
"""
"""A namespace whose claim window closes soon, so that the leader logs the event "decided"."""

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


@pytest.fixture
def in_request() -> Iterator[None]:
    """Set the IDs as during the request "r-1"."""
    request_token = REQUEST_ID.set("r-1")
    trace_token = TRACE_ID.set(TRACE)
    yield
    REQUEST_ID.reset(request_token)
    TRACE_ID.reset(trace_token)


@pytest.mark.usefixtures("in_request")
def test_every_line_of_a_request_has_its_request_and_trace_ids() -> None:
    record = make_record("executor_joined executor=%s", "e1")
    assert ContextFilter(lambda: {"node": "n1", "term": 3, "revision": 9}).filter(record)
    fields = as_json(record)
    assert fields["request_id"] == "r-1"
    assert (fields["node"], fields["term"], fields["revision"]) == ("n1", 3, 9)
    assert fields["trace_id"] == TRACE
    assert as_text(record).startswith("executor_joined executor=e1 request_id=r-1 trace_id=4bf9")


@pytest.mark.usefixtures("in_request")
def test_the_request_id_is_not_duplicated() -> None:
    record = make_record("request_failed request_id=%s route=%s", "r-1", "/")
    ContextFilter().filter(record)
    assert as_text(record).count("r-1") == 1


async def test_tasks_started_by_a_handler_inherit_its_request_id() -> None:
    lines: list[dict[str, Any]] = []

    async def commit() -> None:
        record = make_record("decided")
        ContextFilter().filter(record)
        lines.append(as_json(record))

    REQUEST_ID.set("r-2")
    await asyncio.get_running_loop().create_task(commit())
    assert lines[0]["request_id"] == "r-2"


@pytest.mark.heavy
async def test_a_leaders_decisions_have_no_request_id(caplog: pytest.LogCaptureFixture) -> None:
    """The ID of a request that caused the election must not appear in the term's logs."""
    caplog.handler.addFilter(ContextFilter())
    caplog.set_level(logging.INFO, "coordinator.leader")
    token = REQUEST_ID.set("r-before-the-election")
    try:
        async with running_nodes(*cluster_settings(extra_toml=NAMESPACE_SETTINGS)):
            await until(lambda: any("decided" in record.getMessage() for record in caplog.records))
    finally:
        REQUEST_ID.reset(token)
    decided = [record for record in caplog.records if "decided" in record.getMessage()]
    assert all("request_id" not in as_json(record) for record in decided)


def test_a_context_callback_that_logs_causes_no_endless_recursion() -> None:
    def context_that_logs() -> dict[str, object]:
        return {"nested": context_filter.filter(make_record("inner"))}

    context_filter = ContextFilter(context_that_logs)
    record = make_record("outer")
    assert context_filter.filter(record)
    assert as_json(record)["nested"] is True

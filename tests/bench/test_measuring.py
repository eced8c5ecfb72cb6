"""The parts of the benchmarks that generate load, and decide when a timed change has completed.

The routers benchmark times a change until every router has it. The handoff benchmark times a move,
and fails if two executors run the shard at once.
"""

import asyncio
import time

import pytest

from bench.closed_loop import run_closed_loop
from bench.handoff import OwnershipTracker
from bench.routers import RevisionTracker


async def test_a_failed_request_stops_the_load_generator():
    async def send(request_number):
        if request_number == 3:
            raise RuntimeError("refused")

    with pytest.raises(ExceptionGroup) as raised:
        await run_closed_loop([send], duration_s=60)
    assert raised.group_contains(RuntimeError, match="refused")


async def test_a_change_is_complete_only_when_every_router_has_it():
    tracker = RevisionTracker()
    # Each router gets a function with which it reports the revision that it has received.
    report_first, report_second = tracker.add_router(), tracker.add_router()
    report_first(7)
    report_second(6)
    waiting = asyncio.create_task(tracker.wait_for_revision(7))
    await asyncio.sleep(0)
    assert not waiting.done()
    before_last_report = time.monotonic()
    report_second(8)
    completed_at = await waiting
    assert completed_at >= before_last_report


def test_a_start_before_the_previous_owners_stop_is_an_overlap():
    ownership = OwnershipTracker()
    ownership.record_start(executor="first", key="1")
    ownership.record_stop(key="1")
    ownership.record_start(executor="second", key="1")
    assert ownership.overlaps == []
    ownership.record_start(executor="first", key="1")
    assert ownership.overlaps == ["first started shard 1 while second ran it"]

"""Tests `Registers`, with which system tests and benchmarks detect lost writes in a cluster.

A register is one number in the cluster. It is 0 at first, and a writer sets it to 1, 2, 3 and so
on. A write is acknowledged, definitely refused, or has an unknown outcome.

`error_in_read` checks the `value` that a read returned, given the `newest_write` that had been
acknowledged when the read began. It returns an error message, or None if the value is valid.
"""

import asyncio
import json
import time

import pytest

from tests.rig.registers import Attempt, RegisterHistory, Registers


def acknowledged_write(value, began_at, ended_at):
    return Attempt(
        register_index=0, value=value, node="n1", began_at=began_at, ended_at=ended_at, status=200
    )


def history_of(*writes, refused_values=(), unknown_values=()):
    history = RegisterHistory(
        "r", refused_values=set(refused_values), unknown_values=set(unknown_values)
    )
    for write in writes:
        history.record(write)
    return history


WRITE_OF_4 = acknowledged_write(4, began_at=1.0, ended_at=2.0)
WRITE_OF_5 = acknowledged_write(5, began_at=3.0, ended_at=4.0)


def test_the_newest_acknowledged_value_is_valid():
    history = history_of(WRITE_OF_4, WRITE_OF_5)
    assert history.error_in_read(newest_write=WRITE_OF_5, value=5) is None
    # Here 5 was acknowledged during the read.
    assert history.error_in_read(newest_write=WRITE_OF_4, value=5) is None
    assert history_of().error_in_read(newest_write=None, value=0) is None


@pytest.mark.parametrize("value", [4, 0])
def test_an_older_or_the_initial_value_is_a_lost_write(value):
    history = history_of(WRITE_OF_4, WRITE_OF_5)
    assert "5 was acknowledged" in history.error_in_read(newest_write=WRITE_OF_5, value=value)


def test_either_of_two_concurrent_writes_may_win():
    concurrent_write = acknowledged_write(3, began_at=1.0, ended_at=3.5)
    history = history_of(concurrent_write, WRITE_OF_5)
    assert history.error_in_read(newest_write=WRITE_OF_5, value=3) is None


def test_a_write_with_an_unknown_outcome_may_apply_late():
    history = history_of(WRITE_OF_5, unknown_values=[4])
    assert history.error_in_read(newest_write=WRITE_OF_5, value=4) is None


def test_a_refused_value_must_never_be_read():
    history = history_of(WRITE_OF_5, refused_values=[6])
    assert "was refused" in history.error_in_read(newest_write=WRITE_OF_5, value=6)


class FakeNodes:
    """Stands in for a cluster in which n1 responds and n2 is unreachable."""

    def __init__(self):
        self.names = ["n1", "n2"]
        self.api_urls = {"n1": "http://n1", "n2": "http://n2"}
        self.error_reasons = []
        """n1 fails its next requests with these reasons, and accepts those after them."""

    async def wait_for_leader(self):
        return "n1"

    async def request(self, _method, url, **_options):
        await asyncio.sleep(0)
        if url.startswith(self.api_urls["n2"]):
            raise ConnectionRefusedError
        if self.error_reasons:
            return 503, json.dumps({"reason": self.error_reasons.pop(0)}).encode()
        return 200, b"{}"


async def test_writes_are_classified_as_acknowledged_refused_or_unknown():
    nodes = FakeNodes()
    registers = Registers(nodes, count=1)
    acknowledged = await registers.write(register_index=0, node="n1")
    nodes.error_reasons = ["no_leader", "outcome_unknown"]
    refused = await registers.write(register_index=0, node="n1")
    unknown = await registers.write(register_index=0, node="n1")
    unreachable = await registers.write(register_index=0, node="n2")

    assert acknowledged.is_acknowledged
    assert refused.is_refused
    assert not refused.is_acknowledged
    assert not unknown.is_refused
    assert unreachable.status is None
    assert not unreachable.is_acknowledged
    # The four writes had the values 1 to 4.
    (history,) = registers.histories
    assert history.acknowledged_at_by_value.keys() == {1}
    assert history.refused_values == {2}
    assert history.unknown_values == {3, 4}
    assert history.newest_write == acknowledged


async def test_waiting_for_a_write_skips_those_that_began_before_the_given_time():
    async with Registers(FakeNodes(), count=1, pause_s=0.001) as registers:  # starts the writer
        since = time.monotonic() + 0.05
        write = await registers.wait_for_write_begun_after(since, timeout_s=5.0)
    assert write.began_at >= since
    assert write.is_acknowledged

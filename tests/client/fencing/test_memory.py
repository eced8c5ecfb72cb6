"""`MemoryFence` remembers each shard's highest epoch, and raises `FencedOut` for a lower one.

`token(5)` stands for the owner of shard "a" in namespace "jobs" under epoch 5.
"""

import threading

import pytest

from shard_coordinator import FencedOut
from shard_coordinator.fencing import MemoryFence, Token
from shard_coordinator.lease import Lease
from shard_coordinator.shard import HandleState, Shard
from tests.client.fencing.examples import example, token


def shard_handle(epoch):
    return Shard("jobs", HandleState("a", epoch, Lease(), 0.0), lambda: 0.0)


def test_only_lower_epochs_are_rejected():
    fence = MemoryFence()
    for epoch in (5, 5, 7):
        fence.admit(token(epoch))
    with pytest.raises(FencedOut, match=r"jobs/a.*7.*6") as rejected:
        fence.admit(token(6))
    assert (rejected.value.epoch, rejected.value.highest) == (6, 7)
    fence.admit(token(7))


def test_shards_and_namespaces_are_independent():
    fence = MemoryFence()
    fence.admit(token(7))
    fence.admit(token(1, key="b"))  # does not raise
    fence.admit(token(1, namespace="mail"))


def test_a_shard_is_accepted_as_a_token():
    fence = MemoryFence()
    fence.admit(shard_handle(9))
    assert Token.of(shard_handle(9)) == token(9)
    with pytest.raises(FencedOut):
        fence.admit(shard_handle(8))


def test_an_admitted_block_makes_other_threads_wait():
    fence, entered, calls = MemoryFence(), threading.Event(), []

    def successor():
        entered.wait(5)
        with fence.admitted(token(8)):
            calls.append("later")

    thread = threading.Thread(target=successor)
    thread.start()
    with fence.admitted(token(7)):
        entered.set()
        thread.join(0.05)  # time for the other thread to enter, if it could
        calls.append("earlier")
    thread.join(5)
    assert calls == ["earlier", "later"]
    with pytest.raises(FencedOut), fence.admitted(token(7)):
        calls.append("never")
    assert calls == ["earlier", "later"]


def test_the_custom_service_example_works():
    """Runs the "service" example of docs/fencing.md."""
    log = []
    append = example("service", log=log)["append"]
    append("jobs", "a", 5, "one")
    append("jobs", "a", 7, "two")
    with pytest.raises(FencedOut):
        append("jobs", "a", 6, "late")
    assert log == ["one", "two"]
    assert Token("jobs", "a", 5) == token(5)

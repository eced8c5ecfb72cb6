"""`MemoryFence` remembers each shard's highest epoch, and raises `FencedOut` for a lower one.

A `token` stands for the owner of a shard, by default "a" in the namespace "jobs".
"""

import threading

import pytest

from shard_coordinator import FencedOut
from shard_coordinator.fencing import MemoryFence, Token
from tests.client.fencing.examples import run_example, token
from tests.client.handles import running_shard


def test_only_lower_epochs_are_rejected():
    fence = MemoryFence()
    for epoch in (5, 5, 7):
        fence.admit(token(epoch))
    with pytest.raises(FencedOut, match=r"jobs/a.*7.*6") as rejected:
        fence.admit(token(epoch=6))
    assert (rejected.value.epoch, rejected.value.highest) == (6, 7)
    fence.admit(token(epoch=7))


def test_shards_and_namespaces_are_independent():
    fence = MemoryFence()
    fence.admit(token(epoch=7))
    fence.admit(token(epoch=1, key="b"))  # does not raise
    fence.admit(token(epoch=1, namespace="mail"))


def test_a_shard_is_accepted_as_a_token():
    fence = MemoryFence()
    fence.admit(running_shard(epoch=9).shard)
    assert Token.of(running_shard(epoch=9).shard) == Token("jobs", "a", epoch=9)
    with pytest.raises(FencedOut):
        fence.admit(running_shard(epoch=8).shard)


def test_an_admitted_block_makes_other_threads_wait():
    fence, entered, calls = MemoryFence(), threading.Event(), []

    def successor():
        entered.wait(5)
        with fence.admitted(token(epoch=8)):
            calls.append("later")

    thread = threading.Thread(target=successor)
    thread.start()
    with fence.admitted(token(epoch=7)):
        entered.set()
        thread.join(0.05)  # time for the other thread to enter, if it could
        calls.append("earlier")
    thread.join(5)
    assert calls == ["earlier", "later"]
    with pytest.raises(FencedOut), fence.admitted(token(epoch=7)):
        calls.append("never")
    assert calls == ["earlier", "later"]


def test_the_custom_service_example_works():
    """Runs the "service" example of docs/fencing.md."""
    log = []
    append = run_example("service", log=log)["append"]
    append("jobs", "a", 5, "one")
    append("jobs", "a", 7, "two")
    with pytest.raises(FencedOut):
        append("jobs", "a", 6, "late")
    assert log == ["one", "two"]

"""`HandshakeQueue` limits concurrent TLS handshakes; strings stand in for connections.

`admit` returns whether a handshake may start now, and otherwise queues it. `next` starts a queued
one if a slot is free, and `overdue` lists the slow ones to abort. A handshake is slow once it has
run for `HANDSHAKE_GRACE_S`, and `overdue_at` is when the oldest will be. `len` counts only queued
handshakes.
"""

import pytest

from coordinator.api.server.throttle import HANDSHAKE_GRACE_S, HANDSHAKES_MAX, HandshakeQueue


@pytest.fixture
def full_queue() -> HandshakeQueue[str]:
    """A queue whose slots are all taken, by handshakes that started 10 ms apart from time 0."""
    queue: HandshakeQueue[str] = HandshakeQueue()
    for number in range(HANDSHAKES_MAX):
        assert queue.admit(f"running-{number}", now=number / 100)
    return queue


def test_newest_queued_handshake_starts_next(full_queue: HandshakeQueue[str]):
    assert full_queue.next(now=0.5) is None, "no handshake is queued"
    for item in ("older", "newer", "newest"):
        assert not full_queue.admit(item, now=0.5)
    assert len(full_queue) == 3
    assert full_queue.next(now=0.5) is None, "no slot is free"

    # One free slot goes to the newest queued handshake.
    full_queue.remove("running-3")
    assert full_queue.next(now=0.6) == "newest"
    assert full_queue.next(now=0.6) is None

    # A removed handshake never starts. Of two free slots, one therefore remains for a newcomer.
    full_queue.remove("older")
    full_queue.remove("older")  # a second removal must not raise or free a slot
    for number in range(2):
        full_queue.remove(f"running-{number}")
    assert [full_queue.next(now=0.7), full_queue.next(now=0.7)] == ["newer", None]
    assert full_queue.admit("one more", now=0.7)
    assert not full_queue.admit("one too many", now=0.7)


def test_slow_handshake_is_overdue_only_while_others_wait(full_queue: HandshakeQueue[str]):
    assert full_queue.overdue_at is None
    assert full_queue.overdue(now=9.0) == [], "no handshake is waiting for its slot"
    assert not full_queue.admit("waits", now=0.5)
    assert full_queue.overdue_at == pytest.approx(HANDSHAKE_GRACE_S)
    assert full_queue.overdue(now=HANDSHAKE_GRACE_S - 0.01) == []
    assert full_queue.overdue(now=9.0) == ["running-0"], "one is aborted per queued handshake"
    full_queue.remove("running-0")
    assert full_queue.next(now=9.0) == "waits"
    assert full_queue.overdue_at is None


def test_removed_handshakes_leave_no_state(full_queue: HandshakeQueue[str]):
    assert not full_queue.admit("waits", now=0.5)
    for number in range(HANDSHAKES_MAX):
        full_queue.remove(f"running-{number}")
    full_queue.remove("waits")
    assert len(full_queue) == 0
    assert full_queue.next(now=1.0) is None
    assert full_queue.overdue_at is None

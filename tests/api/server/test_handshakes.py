"""The TLS handshake queue, with simulated time."""

import pytest

from coordinator.api.server.throttle import HANDSHAKE_GRACE_S, HANDSHAKES_MAX, HandshakeQueue


@pytest.fixture
def full_queue() -> HandshakeQueue[str]:
    """A queue with the maximum number of running handshakes."""
    queue: HandshakeQueue[str] = HandshakeQueue()
    assert all(queue.admit(f"first-{number}", number / 100) for number in range(HANDSHAKES_MAX))
    return queue


def test_newest_queued_handshake_starts_next(full_queue: HandshakeQueue[str]):
    assert full_queue.next(0.5) is None, "no handshake is queued"
    for item in ("older", "newer", "newest"):
        assert not full_queue.admit(item, 0.5)
    assert len(full_queue) == 3
    assert full_queue.next(0.5) is None, "no slot is free"
    full_queue.remove("first-3")
    assert full_queue.next(0.6) == "newest"
    assert full_queue.next(0.6) is None
    full_queue.remove("older")
    full_queue.remove("older")
    for number in range(2):
        full_queue.remove(f"first-{number}")
    assert [full_queue.next(0.7), full_queue.next(0.7)] == ["newer", None]
    assert full_queue.admit("one more", 0.7)
    assert not full_queue.admit("one too many", 0.7)


def test_slow_handshake_is_overdue_only_while_others_wait(full_queue: HandshakeQueue[str]):
    assert full_queue.overdue_at is None
    assert full_queue.overdue(9.0) == [], "no handshake is waiting for its slot"
    assert not full_queue.admit("waits", 0.5)
    assert full_queue.overdue_at == pytest.approx(HANDSHAKE_GRACE_S)
    assert full_queue.overdue(HANDSHAKE_GRACE_S - 0.01) == []
    assert full_queue.overdue(9.0) == ["first-0"], "one for each that waits"
    full_queue.remove("first-0")
    assert full_queue.next(9.0) == "waits"
    assert full_queue.overdue_at is None


def test_removed_handshakes_leave_no_state(full_queue: HandshakeQueue[str]):
    assert not full_queue.admit("waits", 0.5)
    for number in range(HANDSHAKES_MAX):
        full_queue.remove(f"first-{number}")
    full_queue.remove("waits")
    assert (len(full_queue), full_queue.next(1.0), full_queue.overdue_at) == (0, None, None)

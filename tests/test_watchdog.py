"""Tests `Watchdog`, which pings systemd, updates its status line and measures event loop lag.

systemd restarts a node that sends no ping for `WATCHDOG_S`. Pings must stop when consensus stalls,
which shows in `stepped_age_s`: the time since its loop last ran. They must not depend on other
nodes. `STATUS` is the consensus status of a healthy single node.
"""

import time
from dataclasses import dataclass, field, replace
from typing import cast
from unittest.mock import Mock

from coordinator.runtime.systemd import Notifier
from coordinator.store.stats import NodeStats
from coordinator.store.store import StateMachine
from coordinator.watchdog import PINGS_PER_TIMEOUT, TICK_S, Watchdog, describe
from shard_coordinator.testing.node import SingleNodeConsensus
from tests.waiting import until

STATUS = SingleNodeConsensus(StateMachine(), "http://127.0.0.1:7070").status()
WATCHDOG_S = 9.0


@dataclass
class FakeNotifier:
    """Records notifications."""

    watchdog_s: float | None = WATCHDOG_S
    is_enabled: bool = True
    messages: list[str] = field(default_factory=list)

    def alive(self) -> None:
        self.messages.append("alive")

    def status(self, text: str) -> None:
        self.messages.append(text)


def make_watchdog(notifier: FakeNotifier, **changes: object) -> Watchdog:
    status = replace(STATUS, **changes)  # type: ignore[arg-type]
    return Watchdog(NodeStats(), cast("Notifier", notifier), lambda: status, "n1")


def tick_and_count_pings(watchdog: Watchdog, notifier: FakeNotifier, seconds: float) -> int:
    for number in range(round(seconds / TICK_S)):
        watchdog.notify(now=100.0 + number * TICK_S)
    return notifier.messages.count("alive")


def test_the_watchdog_is_pinged_several_times_per_timeout() -> None:
    notifier = FakeNotifier()
    pings = tick_and_count_pings(
        make_watchdog(notifier, stepped_age_s=0.01), notifier, seconds=WATCHDOG_S
    )
    assert PINGS_PER_TIMEOUT <= pings <= PINGS_PER_TIMEOUT + 1


def test_stalled_consensus_stops_the_pings() -> None:
    """Consensus counts as stalled after one ping interval, which is a third of the timeout."""
    notifier = FakeNotifier()
    stalled = make_watchdog(notifier, stepped_age_s=WATCHDOG_S / 3)
    assert tick_and_count_pings(stalled, notifier, seconds=WATCHDOG_S) == 0


def test_pings_continue_without_peers_leader_or_disk() -> None:
    notifier = FakeNotifier()
    isolated = make_watchdog(
        notifier, leader=None, has_quorum=False, disk_fault="full", stepped_age_s=0.0
    )
    assert tick_and_count_pings(isolated, notifier, seconds=WATCHDOG_S) >= PINGS_PER_TIMEOUT


def test_no_pings_if_systemd_sets_no_watchdog_timeout() -> None:
    notifier = FakeNotifier(watchdog_s=None)
    assert tick_and_count_pings(make_watchdog(notifier), notifier, seconds=WATCHDOG_S) == 0
    assert len(notifier.messages) == 1  # only the status line


def test_the_status_is_reported_when_it_changes() -> None:
    notifier = FakeNotifier(watchdog_s=None)
    first = replace(STATUS, term=1)
    second = replace(STATUS, term=2, disk_fault="no space")
    read_status = Mock(return_value=first)
    watchdog = Watchdog(NodeStats(), cast("Notifier", notifier), read_status, "n1")
    for now in (1.0, 2.0, 3.0):
        watchdog.notify(now)
    read_status.return_value = second
    watchdog.notify(now=4.0)
    assert notifier.messages == [describe("n1", first), describe("n1", second)]
    assert "term 2" in notifier.messages[1]
    assert "no space" in notifier.messages[1]


async def test_a_blocked_loop_shows_in_the_lag() -> None:
    stats = NodeStats()
    watchdog = Watchdog(stats, Notifier({}), lambda: STATUS, "n1")
    watchdog.start()
    time.sleep(TICK_S + 0.15)  # noqa: ASYNC251 - blocks the loop on purpose
    await until(lambda: stats.loop_lag.total_s)
    watchdog.stop()
    assert stats.loop_lag.total_s >= 0.14  # the 0.15 s beyond its tick, less timer rounding

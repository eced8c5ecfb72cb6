"""`LoadRecorder` splits the process's CPU time among shards by their `busy` sections.

A *section* is a `with recorder.busy(key, namespace)` block. Each shard's share is proportional to
the wall time for which its sections were open. `window()` returns the shares since its last call,
by `(namespace, key)`, where the default namespace is "". `take(namespace)` returns and resets one
namespace's CPU seconds by key.

CPU time of a window in which no section was open is *unattributed*. A *handle* is the object that
`busy` returns and the recorder caches, at most `HANDLES_MAX` of them.
"""

import asyncio
import threading
import time
from collections import Counter
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shard_coordinator.ownership.load import LoadRecorder


class ManualClocks:
    """A recorder whose wall clock and CPU clock move only when the test calls `advance`."""

    def __init__(self):
        self.now = 100.0
        self.cpu_s = 7.0
        self.recorder = LoadRecorder(clock=lambda: self.now, cpu_clock=lambda: self.cpu_s)

    def advance(self, wall_s, cpu_s=0.0):
        self.now += wall_s
        self.cpu_s += cpu_s


SHARD_KEYS = [f"s{number}" for number in range(6)]


class Step(NamedTuple):
    """The opening or closing of a section, or a read of the window, and the time before it."""

    action: str
    key: str
    wall_s: float
    cpu_s: float


# Multiples of a power of two, so that the clocks of the test themselves do not round.
SECONDS = st.integers(0, 40_000).map(lambda ticks: ticks / 1024)
STEPS = st.builds(
    Step,
    action=st.sampled_from(["open", "close", "read"]),
    key=st.sampled_from(SHARD_KEYS),
    wall_s=SECONDS,
    cpu_s=SECONDS,
)


def assert_cpu_is_split_by_open_time(window, cpu_s, open_s_by_key):
    assert window.cpu_s == pytest.approx(cpu_s, rel=1e-9, abs=1e-9)
    accounted_s = sum(window.shares.values()) + window.unattributed_s
    assert accounted_s == pytest.approx(cpu_s, rel=1e-9, abs=1e-9)
    total_open_s = sum(open_s_by_key.values())
    for key in SHARD_KEYS:
        expected = cpu_s * open_s_by_key[key] / total_open_s if total_open_s else 0.0
        assert window.shares.get(("", key), 0.0) == pytest.approx(expected, rel=1e-6, abs=1e-9)


@given(st.lists(STEPS, max_size=60))
def test_shares_sum_to_process_cpu_in_proportion_to_open_time(steps):
    clocks = ManualClocks()
    began_at = clocks.now
    open_sections = Counter()
    window_cpu_s, open_s_by_key = 0.0, Counter()  # what the current window should show
    all_windows_wall_s = 0.0
    for step in [*steps, Step("read", key="", wall_s=1.0, cpu_s=3.0)]:
        clocks.advance(step.wall_s, step.cpu_s)
        window_cpu_s += step.cpu_s
        for key, count in open_sections.items():
            open_s_by_key[key] += count * step.wall_s
        if step.action == "open":
            clocks.recorder.busy(step.key).__enter__()
            open_sections[step.key] += 1
        elif step.action == "close" and open_sections[step.key]:
            clocks.recorder.busy(step.key).__exit__(None, None, None)
            open_sections[step.key] -= 1
        elif step.action == "read":
            window = clocks.recorder.window()
            assert_cpu_is_split_by_open_time(window, window_cpu_s, open_s_by_key)
            window_cpu_s, open_s_by_key = 0.0, Counter()
            all_windows_wall_s += window.wall_s
    assert all_windows_wall_s == pytest.approx(clocks.now - began_at, rel=1e-9, abs=1e-6)


def test_an_idle_window_is_unattributed():
    clocks = ManualClocks()
    clocks.advance(wall_s=2.0, cpu_s=0.5)
    window = clocks.recorder.window()
    assert (window.cpu_s, window.wall_s) == (0.5, 2)
    assert window.shares == {}
    assert window.unattributed_s == 0.5


def test_a_section_that_is_open_over_several_windows_counts_in_each():
    clocks = ManualClocks()
    with clocks.recorder.busy("a"):
        clocks.advance(wall_s=1.0, cpu_s=0.2)
        assert clocks.recorder.window().shares == {("", "a"): pytest.approx(0.2)}
        clocks.advance(wall_s=1.0, cpu_s=0.4)
        assert clocks.recorder.window().shares == {("", "a"): pytest.approx(0.4)}
    clocks.advance(wall_s=1.0, cpu_s=0.1)
    # The section closed at the very start of this window.
    assert clocks.recorder.window().shares == {("", "a"): 0.0}
    assert clocks.recorder.window().shares == {}


def test_each_namespace_takes_its_own_load_in_any_order():
    clocks = ManualClocks()
    with clocks.recorder.busy("a", "mail"):
        clocks.advance(wall_s=3.0, cpu_s=3.0)
    with clocks.recorder.busy("a", "jobs"), clocks.recorder.busy("b"):
        clocks.advance(wall_s=1.0, cpu_s=1.0)
    # 4 CPU seconds are split over 5 s of sections, 3:1:1. "b" has no namespace, so the first `take`
    # gets it.
    assert clocks.recorder.take("mail") == pytest.approx({"a": 2.4, "b": 0.8})
    assert clocks.recorder.take("jobs") == pytest.approx({"a": 0.8})
    assert clocks.recorder.take("jobs") == {}


def test_an_exception_closes_the_section():
    clocks = ManualClocks()

    def broken():
        with clocks.recorder.busy("a"):
            clocks.advance(wall_s=1.0, cpu_s=1.0)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        broken()
    # Had the section of "a" stayed open, these 5 s would give it most of the CPU second.
    clocks.advance(wall_s=5.0)
    with clocks.recorder.busy("b"):
        clocks.advance(wall_s=1.0)
    assert clocks.recorder.window().shares == pytest.approx({("", "a"): 0.5, ("", "b"): 0.5})


def test_the_cache_of_handles_is_bounded(monkeypatch):
    monkeypatch.setattr("shard_coordinator.ownership.load.HANDLES_MAX", 3)
    clocks = ManualClocks()
    # Ten short sections overflow the cache. The one that is still open keeps its load.
    with clocks.recorder.busy("kept"):
        for number in range(10):
            with clocks.recorder.busy(f"s{number}"):
                clocks.advance(wall_s=0.0)
        clocks.advance(wall_s=1.0, cpu_s=1.0)
    assert len(clocks.recorder._handles) <= 3
    assert clocks.recorder.window().shares["", "kept"] == pytest.approx(1.0)


def test_the_loads_of_a_namespace_that_nobody_takes_are_bounded(monkeypatch):
    monkeypatch.setattr("shard_coordinator.ownership.load.HANDLES_MAX", 3)
    clocks = ManualClocks()
    for number in range(10):
        with clocks.recorder.busy(f"s{number}", "nobody"):
            clocks.advance(wall_s=1.0, cpu_s=1.0)
        clocks.recorder.take("jobs")
    assert len(clocks.recorder._unreported["nobody"]) == 3


def test_shards_within_the_limit_keep_their_load_when_handles_are_evicted(monkeypatch):
    monkeypatch.setattr("shard_coordinator.ownership.load.HANDLES_MAX", 3)
    clocks = ManualClocks()
    for number in range(20):
        with clocks.recorder.busy(f"s{number}", "jobs"):
            clocks.advance(wall_s=1.0, cpu_s=1.0)
    assert len(clocks.recorder._handles) <= 3
    assert len(clocks.recorder._busy) <= 3
    # The limit of 3 also applies to unreported loads, so later shards are not tracked.
    assert clocks.recorder.take("jobs") == pytest.approx({"s0": 1.0, "s1": 1.0, "s2": 1.0})


async def test_tasks_that_interleave_on_one_loop_share_by_the_time_they_were_open():
    clocks = ManualClocks()

    async def work(key, turns):
        for _ in range(turns):
            with clocks.recorder.busy(key):
                clocks.advance(wall_s=0.25, cpu_s=0.125)
            await asyncio.sleep(0)

    # 40 turns of 0.125 CPU seconds make 5 s, split 10:30.
    await asyncio.gather(work("light", 10), work("heavy", 30))
    assert clocks.recorder.window().shares == pytest.approx(
        {("", "light"): 1.25, ("", "heavy"): 3.75}
    )


def burn_cpu(wall_s):
    end = time.perf_counter() + wall_s
    while time.perf_counter() < end:
        pass


def test_shares_are_consistent_with_real_clocks():
    recorder = LoadRecorder()
    with recorder.busy("a"):
        burn_cpu(wall_s=0.02)
    window = recorder.window()
    assert 0.0 < window.shares["", "a"] == pytest.approx(window.cpu_s)
    assert window.wall_s >= 0.02
    assert window.unattributed_s == 0.0


def test_concurrent_threads_leave_no_section_open():
    clocks = ManualClocks()
    barrier = threading.Barrier(4)

    def enter(key):
        barrier.wait()
        for _ in range(2_000):
            with clocks.recorder.busy(key), clocks.recorder.busy("all"):
                pass

    threads = [threading.Thread(target=enter, args=(f"s{number}",)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    clocks.advance(wall_s=5.0, cpu_s=1.0)
    assert all(handle._open == 0 for handle in clocks.recorder._handles.values())
    # A section left open would get a part of the one CPU second.
    with clocks.recorder.busy("last"):
        clocks.advance(wall_s=1.0)
    assert clocks.recorder.window().shares["", "last"] == pytest.approx(1.0)

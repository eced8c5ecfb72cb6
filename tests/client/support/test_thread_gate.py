"""The gate delays steps that compute, but never until another step has ended."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from shard_coordinator._support import thread_gate

THREADS = 40


@pytest.fixture
def gate(monkeypatch):
    monkeypatch.setattr(thread_gate, "_FEW_THREADS", 0)
    monkeypatch.setattr(thread_gate, "_FIRST_COST_S", 0.01)
    monkeypatch.setattr(thread_gate, "_CHECK_S", 0.05)
    return thread_gate.ThreadGate()


@pytest.mark.parametrize("is_late", [False, True])
def test_steps_that_hold_a_lock_or_wait_for_each_other_all_run(gate, is_late):
    barrier, lock = threading.Barrier(THREADS), threading.Lock()

    def step(_number):
        gate.wait()
        with lock:
            time.sleep(0.002)
            gate.wait()
        return barrier.wait(timeout=50)

    with gate.protecting(lambda _: is_late), ThreadPoolExecutor(THREADS) as pool:
        assert sorted(pool.map(step, range(THREADS))) == list(range(THREADS))
    assert gate._refilling.acquire(timeout=50)  # its thread has ended


@pytest.mark.parametrize(
    ("cpu_s", "is_late", "waits"), [(0.02, False, True), (0.001, False, False), (0.001, True, True)]
)
def test_without_a_budget_a_light_step_waits_only_for_a_late_lease(gate, cpu_s, is_late, waits):
    gate._budget_s, checks = -1e6, []
    with gate.protecting(lambda _: is_late):
        gate._pass(cpu_s, lambda: checks.append("the shard stops") or True)
    assert bool(checks) == waits


def test_the_event_loops_own_thread_never_waits(gate):
    def on_loop():
        with gate.protecting(lambda _: True):
            gate.wait(lambda: checks.append("waited") or True)

    gate._budget_s, checks = -1e6, []
    with ThreadPoolExecutor(1) as pool:
        pool.submit(on_loop).result()
    assert not checks

"""What heartbeats say about a web worker with eight slots, over two seconds."""

import pytest
from msgspec import UNSET

from shard_coordinator import LoadRecorder
from shard_coordinator.asgi.worker.request_slots import RequestSlots
from shard_coordinator.executor.loads.process_monitor import ProcessMonitor
from shard_coordinator.executor.loads.recorded_load import RecordedLoad
from shard_coordinator.wire.protocol import UNDECLARED_CAPACITY
from tests.client.handles import ManualClock


def report(*, held, cpu, do_all_have_slots=True, cores=UNDECLARED_CAPACITY):
    """Return the capacity, the loads per second and the signals."""
    clock, recorder = ManualClock(), LoadRecorder()
    recorder.take = lambda _namespace: cpu if clock.now else {}
    slots = RequestSlots(8, take_held_time=lambda: held if clock.now else {}, waiting=lambda: 5)
    slots.set_capacity(is_capacity=do_all_have_slots)
    recorded = RecordedLoad(recorder, "web", cores, lambda: 4.0, [slots])
    monitor = ProcessMonitor(clock, cpu_clock=lambda: 0.0, recorded=recorded, participants=[slots])
    monitor.read(0.0)
    clock.now = 2.0
    signals = monitor.read(2.0)
    return recorded.capacity, {key: used / 2 for key, used in recorded.take().items()}, signals


def test_the_time_in_slots_is_the_load_and_the_queue_is_the_backlog():
    capacity, loads, signals = report(held={"a": 10, "b": 2}, cpu={"a": 0.01, "b": 0.05})
    assert (capacity, loads) == (8, {"a": 5, "b": 1})
    assert (signals.job_slots, signals.busy_ratio, signals.backlog) == (8, 0.75, 5)


@pytest.mark.parametrize(("cores", "share"), [(UNDECLARED_CAPACITY, 1.0), (2.0, 0.5)])
def test_a_worker_that_runs_out_of_cpu_first_reports_that_in_slots(cores, share):
    capacity, loads, _ = report(held={"a": 0.5}, cpu={"a": 0.5, "sockets": 1.5}, cores=cores)
    assert (capacity, loads) == (8, pytest.approx({"a": 2 * share, "sockets": 6 * share}))


def test_sessions_fill_the_slots_without_being_the_load_of_a_shard():
    _, loads, signals = report(held={None: 16}, cpu={})
    assert (loads, signals.busy_ratio) == ({}, 1.0)


def test_beside_a_worker_without_slots_it_reports_as_that_one_does():
    capacity, loads, signals = report(held={"a": 16}, cpu={"a": 0.04}, do_all_have_slots=False)
    assert (capacity, loads) == (1, {"a": 0.02})
    assert (signals.job_slots, signals.busy_ratio, signals.backlog) == (0, 0, UNSET)

"""`GcTuner` shortens collection pauses by freezing long-lived objects, without leaking memory.

The collector never scans a frozen object (`gc.freeze`), so a frozen cycle would leak. The tuner
therefore counts the frozen *foreign* objects, whose types are not from `coordinator`. Above
`FOREIGN_OBJECTS_MAX` it runs a *memory check*: if more memory is allocated than the live objects
explain, it unfreezes everything for one collection. `count_live` is a function that estimates the
number of live objects.

The collector is global, so each test runs in a new process.
"""

import asyncio
import functools
import gc
import importlib
import subprocess
import sys
import weakref
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from coordinator.core.commands import Bootstrap
from coordinator.core.controller.controller import Controller
from coordinator.core.model.balance_series import PAST_MAX, RECENT_MAX, BalancePoint
from coordinator.core.model.shard import Marks, Shard
from coordinator.core.model.types import Placement
from coordinator.runtime.gc_tuning import FOREIGN_OBJECTS_MAX, OVERDUE_AFTER, GcTuner
from coordinator.store.store import StateMachine
from tests.core import command_builders as cmd

pytestmark = pytest.mark.long


def in_new_process(test):
    """Decorate a test, so that a new interpreter imports this module and runs the test's body."""

    @functools.wraps(test)  # this also stores the undecorated test as `__wrapped__`
    def run(**arguments):
        script = f"import {__name__} as module; module.{test.__name__}.__wrapped__(**{arguments})"
        subprocess.run([sys.executable, "-c", script], cwd=Path(__file__).parents[2], check=True)

    return run


class Cycle:
    """An object that only the cycle collector can free."""

    def __init__(self):
        self.itself = self


@in_new_process
def test_startup_objects_are_frozen_and_later_cycles_are_collected():
    importlib.import_module("coordinator.node")
    tracked_before = len(gc.get_objects())
    GcTuner().install(Mock())
    assert len(gc.get_objects()) < 0.05 * tracked_before
    assert gc.isenabled()
    cycle_ref = weakref.ref(Cycle())
    gc.collect()
    assert cycle_ref() is None


@in_new_process
def test_shards_and_placements_add_nothing_for_the_collector_to_scan():
    """These records exist once per shard, so their classes opt out of garbage collection."""
    gc.disable()
    tracked_before = len(gc.get_objects())
    shards = [Shard(str(number)).replace(epoch=1) for number in range(10_000)]
    _placements = [Placement(shard.key, "e") for shard in shards]
    assert len(gc.get_objects()) - tracked_before < 100


@in_new_process
def test_frozen_records_of_this_package_trigger_no_memory_check():
    count_live = Mock(return_value=0)
    GcTuner(count_live=count_live).install(Mock())
    _records = [Marks(note=str(number)) for number in range(2 * FOREIGN_OBJECTS_MAX)]
    # A type whose `__module__` is not a string must not break the count of foreign objects.
    odd_type = type("Odd", (), {"__module__": property(str), "__slots__": ("__dict__",)})
    _odd_object = odd_type()
    gc.collect()
    count_live.assert_not_called()  # a memory check would have called it


@in_new_process
def test_survivors_of_a_full_collection_are_scanned_once():
    GcTuner(count_live=lambda: 0).install(Mock())
    frozen_at_start = gc.get_freeze_count()
    lists = [[] for _ in range(10_000)]
    gc.collect()
    assert gc.get_freeze_count() >= frozen_at_start + 10_000
    assert len(gc.get_objects()) < 1_000  # the next collection has little to scan
    # Reference counting still frees frozen objects.
    frozen_with_lists = gc.get_freeze_count()
    lists.clear()
    assert gc.get_freeze_count() <= frozen_with_lists - 10_000


@in_new_process
def test_survivors_are_frozen_although_python_starts_no_full_collection():
    """That is so in Python 3.14.0 to 3.14.4."""

    async def collect_partially():
        GcTuner().install(asyncio.get_running_loop())
        gc.disable()
        for _ in range(2):
            survivor = Cycle()
            for _ in range(OVERDUE_AFTER):
                gc.collect(0)
            await asyncio.sleep(0)
            assert not any(found is survivor for found in gc.get_objects())

    asyncio.run(collect_partially())
    with patch.object(sys, "unraisablehook") as report:  # the loop has closed
        for _ in range(OVERDUE_AFTER):
            gc.collect(0)
    report.assert_not_called()


@pytest.mark.parametrize(
    ("live_estimate", "is_collected"),
    [
        pytest.param(0, True, id="memory unexplained"),
        pytest.param(2 * FOREIGN_OBJECTS_MAX, False, id="memory explained by live objects"),
    ],
)
@in_new_process
def test_frozen_garbage_is_collected_when_memory_exceeds_the_estimate(live_estimate, is_collected):
    GcTuner(count_live=lambda: live_estimate).install(Mock())
    cycles = [Cycle() for _ in range(FOREIGN_OBJECTS_MAX // 3)]
    gc.collect()  # freezes them
    cycle_ref = weakref.ref(cycles[0])
    cycles.clear()
    gc.collect()
    assert cycle_ref() is not None  # frozen garbage survives at first

    _more_foreign_objects = [[] for _ in range(FOREIGN_OBJECTS_MAX)]
    gc.collect()  # triggers the memory check
    gc.collect()  # collects whatever the check unfroze
    assert (cycle_ref() is None) == is_collected


@in_new_process
def test_many_namespaces_with_full_charts_cause_no_scan_of_all_objects():
    machine = StateMachine()
    machine.gc_tuner.install(Mock())
    state, points = machine.state, []
    state.apply(Bootstrap(cluster_id="cluster", epoch_base=0))
    controller = Controller(state, now=0.0)
    with patch.object(gc, "unfreeze") as unfreeze:
        for name in map("n{}".format, range(200)):
            state.apply(cmd.create_namespace(name=name))
            controller.soft_state(state.namespaces[name], now=0.0)
            times = range(PAST_MAX + 2 * RECENT_MAX)
            points += [BalancePoint(n, n / 2, n / 3, n / 4, n / 5, 1, n / 6) for n in times]
        for _ in range(20):  # like the objects of requests, these are frozen and then freed
            _in_use = [[] for _ in range(FOREIGN_OBJECTS_MAX // 10)]
            gc.collect()
    unfreeze.assert_not_called()


@in_new_process
def test_objects_are_unfrozen_for_each_round_of_garbage_but_not_for_live_data():
    count_live = Mock(return_value=0)
    with patch.object(gc, "unfreeze", wraps=gc.unfreeze) as unfreeze:
        GcTuner(count_live=count_live).install(Mock())
        gc.disable()
        for _ in range(3):
            cycles = [Cycle() for _ in range(2 * FOREIGN_OBJECTS_MAX)]
            gc.collect()  # the estimate of 0 does not explain these, so the memory check unfreezes
            cycles.clear()
            gc.collect()  # collects the unfrozen objects
        assert unfreeze.call_count == 3

        # As many objects again cause no unfreezing if the estimate accounts for them.
        _live_data = [[] for _ in range(2 * FOREIGN_OBJECTS_MAX)]
        count_live.return_value = FOREIGN_OBJECTS_MAX
        gc.collect()
        assert unfreeze.call_count == 3

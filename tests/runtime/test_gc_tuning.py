"""`GcTuner` shortens collection pauses by freezing long-lived objects, without leaking memory.

The collector never scans a frozen object (`gc.freeze`), so a frozen cycle would leak. The tuner
therefore counts the frozen *foreign* objects, whose types are not from `coordinator`. Above
`FOREIGN_OBJECTS_MAX` it runs a *memory check*: if more memory is allocated than the live objects
explain, it unfreezes everything for one collection. `count_live` is a function that estimates the
number of live objects.

The collector is global, so each test runs a script in a new process and checks what it prints.
"""

import subprocess
import sys

import pytest

from coordinator.runtime.gc_tuning import FOREIGN_OBJECTS_MAX

pytestmark = pytest.mark.long

STARTUP_SCRIPT = """
import gc, weakref
import coordinator.node
from coordinator.runtime.gc_tuning import GcTuner

tracked_before = len(gc.get_objects())
GcTuner().install()
tracked_after = len(gc.get_objects())

class Cycle:
    pass

cycle = Cycle()
cycle.itself = cycle
cycle_ref = weakref.ref(cycle)
del cycle
gc.collect()
print(gc.isenabled(), tracked_after * 20 < tracked_before, cycle_ref() is None)
"""


def run_script(script):
    """Run Python code in a new process and return the words that it prints."""
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    return result.stdout.split()


def test_startup_objects_are_frozen_and_later_cycles_are_collected():
    # Collection stays enabled, over 95 % of the objects are frozen, and a new cycle is collected.
    assert run_script(STARTUP_SCRIPT) == ["True", "True", "True"]


def test_shards_and_placements_add_nothing_for_the_collector_to_scan():
    script = """
import gc
from coordinator.core.model.shard import Shard
from coordinator.core.model.types import Placement

gc.disable()
before = len(gc.get_objects())
shards = [Shard(str(number)).replace(epoch=1) for number in range(10_000)]
placements = [Placement(shard.key, "e") for shard in shards]
print(len(gc.get_objects()) - before < 100)
"""
    assert run_script(script) == ["True"]


def test_frozen_records_of_this_package_trigger_no_memory_check():
    script = """
import gc
from coordinator.core.model.shard import Marks
from coordinator.runtime.gc_tuning import FOREIGN_OBJECTS_MAX, GcTuner

estimate_calls = []
GcTuner(count_live=lambda: estimate_calls.append(1) or 0).install()
kept = [Marks(note=str(number)) for number in range(2 * FOREIGN_OBJECTS_MAX)]
# A type whose `__module__` is not a string must not break the count.
nameless = type("Nameless", (), {"__module__": property(str), "__slots__": ("__dict__",)})()
gc.collect()
print(estimate_calls == [])
"""
    # The memory check would have asked for the estimate, and so appended to `estimate_calls`.
    assert run_script(script) == ["True"]


def test_survivors_of_a_full_collection_are_scanned_once():
    script = """
import gc
from coordinator.runtime.gc_tuning import GcTuner

GcTuner(count_live=lambda: 0).install()
before = gc.get_freeze_count()
live = [[] for _ in range(10_000)]
gc.collect()
print(gc.get_freeze_count() >= before + 10_000, len(gc.get_objects()) < 1_000)
frozen = gc.get_freeze_count()
live.clear()
print(gc.get_freeze_count() <= frozen - 10_000)
"""
    # The lists are frozen, the next collection has little to scan, and reference counting still
    # frees frozen objects.
    assert run_script(script) == ["True", "True", "True"]


@pytest.mark.parametrize(
    ("live_estimate", "is_collected"),
    [(0, "True"), (2 * FOREIGN_OBJECTS_MAX, "False")],
    ids=["memory unexplained", "memory explained by live objects"],
)
def test_frozen_garbage_is_collected_when_memory_exceeds_the_estimate(live_estimate, is_collected):
    script = f"""
import gc, weakref
from coordinator.runtime.gc_tuning import FOREIGN_OBJECTS_MAX, GcTuner

class Cycle:
    pass

GcTuner(count_live=lambda: {live_estimate}).install()
cycles = [Cycle() for _ in range(FOREIGN_OBJECTS_MAX // 3)]
for cycle in cycles:
    cycle.itself = cycle
gc.collect()
cycle_ref = weakref.ref(cycles[0])
cycles.clear()
del cycle
gc.collect()
print(cycle_ref() is None)
more = [[] for _ in range(FOREIGN_OBJECTS_MAX)]
gc.collect()
gc.collect()
print(cycle_ref() is None)
"""
    # The frozen cycles survive at first. `more` then triggers the memory check, which frees them
    # unless the estimate of live objects explains the memory.
    assert run_script(script) == ["False", is_collected]


def test_objects_are_unfrozen_for_each_round_of_garbage_but_not_for_live_data():
    script = """
import gc
from coordinator.runtime.gc_tuning import FOREIGN_OBJECTS_MAX, GcTuner

class Cycle:
    pass

def cycles():
    for _ in range(FOREIGN_OBJECTS_MAX + 1):
        cycle = Cycle()
        cycle.itself = cycle
        yield cycle

unfreeze_calls = []
unfreeze = gc.unfreeze
gc.unfreeze = lambda: (unfreeze_calls.append(1), unfreeze())
tuner = GcTuner()
tuner.install()
gc.disable()
for _ in range(3):
    kept = list(cycles())
    gc.collect()
    del kept
    gc.collect()  # collects the unfrozen objects
print(len(unfreeze_calls))
live = [[] for _ in range(FOREIGN_OBJECTS_MAX + 1)]
tuner._count_live = lambda: FOREIGN_OBJECTS_MAX
gc.collect()
print(len(unfreeze_calls))
"""
    # Each of the three rounds of garbage unfreezes once. The live data that follows does not.
    assert run_script(script) == ["3", "3"]

"""Three of four executors lose the nodes. Their shards move only if they share a machine."""

import pytest

from coordinator.core.model.events import EventKind
from tests.sim.system.config import BOOT_S
from tests.sim.system.lines import isolate_executor
from tests.sim.system.scripted import logged_event_kinds, run_without_violation, shard_start_times

pytestmark = pytest.mark.long


@pytest.mark.parametrize("shares_machine", [True, False])
def test_the_loss_of_one_machine_is_no_mass_failure(shares_machine):
    lease_s, at_s = 2.0, BOOT_S + 4.0
    scenario = run_without_violation(
        [isolate_executor(name, at_s=at_s, for_s=3 * lease_s) for name in ("e1", "e2", "e3")],
        executors=4,
        lease_s=lease_s,
        mass_failure_ratio=0.5,
        shares_machine=shares_machine,
    )
    starts = shard_start_times(scenario, since_s=at_s + lease_s / 2, until_s=at_s + 1.3 * lease_s)
    is_held = EventKind.MASS_FAILURE_RAISED in logged_event_kinds(scenario)
    assert (bool(starts), is_held) == (shares_machine, not shares_machine)

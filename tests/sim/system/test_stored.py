"""`Stored` loses no increment in the system simulation, and the checks find planted bugs."""

import pytest

from shard_coordinator import Misdirected
from shard_coordinator.stored import calls
from shard_coordinator.stored.memory import Memory
from shard_coordinator.stored.stop import Stop
from tests.sim.system.stored import build_scenario, run_seed

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


@pytest.mark.parametrize("seed", range(2))
def test_drops_race_requests_saves_and_moves_without_a_loss(seed):
    scenario = build_scenario(seed)
    assert scenario.run().violation is None
    assert all(
        scenario.database.counts[name] for name in ("reloads", "failures", "awaited", "stops")
    )


def forget(memory, entry):
    memory.end(entry, Misdirected("dropped"))


async def skip(*_):
    pass


@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        pytest.param(Memory, "drop_if_saved", forget, id="drops unsaved keys"),
        pytest.param(Stop, "_save_all", skip, id="stops without saving"),
        pytest.param(calls, "save", skip, id="does not wait for a save"),
    ],
)
def test_a_bug_is_detected(monkeypatch, owner, name, bug):
    monkeypatch.setattr(owner, name, bug)
    assert any(" are lost " in (run_seed(seed).violation or "") for seed in range(3))

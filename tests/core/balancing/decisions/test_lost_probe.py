"""After a probe's stop has failed, no further probe moves until some start succeeds."""

import pytest

from coordinator.core.balancing.decisions import lost_probe
from coordinator.core.balancing.decisions.lost_probe import PROBE_NOTE
from coordinator.core.commands import Acknowledge, FailedStop, RecordFailedStops
from coordinator.core.failures.health import exclusions
from coordinator.core.model import events
from coordinator.core.model.events import StopFailure
from coordinator.core.model.types import NamespaceKind
from tests.core import command_builders as cmd
from tests.core.command_builders import NS
from tests.core.controller_world import World

PROBE_EVERY_S = 60.0
KEYS = {*map(str, range(6)), "new"}


@pytest.fixture(autouse=True)
def frequent_probes(monkeypatch):
    delays = exclusions.Delays(first_s=20.0, max_s=PROBE_EVERY_S, memory_s=600.0)
    monkeypatch.setitem(exclusions.DELAYS, exclusions.Fault.FAILURES, delays)


class Outage(World):
    """The database is down, and the tenant "new" has signed up. The first probe has moved."""

    def __init__(self, *, saves_fail=True):
        self.saves_fail = False
        super().__init__(executors=2, shards=6, kind=NamespaceKind.OPEN)
        self.run_until_settled().run_for(seconds=15)
        self.saves_fail = saves_fail
        self.fail_starts_of(KEYS)
        self.apply_command(cmd.declare_shards("new"))
        self.run_until(lambda _: bool(self.probes), within_s=60)

    @property
    def probes(self):
        return [move.key for move in self.started_handoffs() if move.note.startswith(PROBE_NOTE)]

    def fail_starts_of(self, keys):
        for executor in self.executors.values():
            executor.fails_to_start = set(keys)

    def fail_stop(self, executor, key, epoch):
        stops = (FailedStop(key, epoch, StopFailure.ERROR),)
        self.apply_command(RecordFailedStops(namespace=NS, executor=executor, stops=stops, at_ms=1))

    def apply_command(self, command):
        if isinstance(command, Acknowledge) and self.saves_fail:
            for claim in command.released:
                self.fail_stop(command.executor, claim.key, claim.epoch)
        return super().apply_command(command)


def test_an_outage_costs_one_probe_and_every_shard_runs_after_the_repair():
    world = Outage().run_for(seconds=2 * PROBE_EVERY_S)
    assert len(world.probes) == 1
    world.fail_starts_of(())
    world.run_until(lambda _: all(map(world.executors_running, KEYS)), within_s=30)


def test_a_new_leader_moves_no_second_probe():
    world = Outage().run_for(seconds=5)
    world.lose_leader()
    world.elect_leader()
    assert len(world.run_for(seconds=2 * PROBE_EVERY_S).probes) == 1


def test_the_lost_probe_is_remembered_after_its_events_are_dropped(monkeypatch):
    world = Outage().run_for(seconds=30)
    monkeypatch.setattr(world.namespace, "events", events.EventRing())
    assert len(world.run_for(seconds=2 * PROBE_EVERY_S).probes) == 1


def test_probes_go_on_if_only_other_stops_have_failed():
    world = Outage(saves_fail=False)
    world.fail_stop("e1", "new", 1)
    assert len(world.run_for(seconds=1.5 * PROBE_EVERY_S).probes) == 2


def test_a_deleted_probe_is_replaced_once():
    world = Outage().run_for(seconds=30)
    world.apply_command(cmd.retire(world.probes[0]))
    assert len(world.run_for(seconds=3 * PROBE_EVERY_S).probes) == 2


def test_probes_resume_once_a_shard_has_started():
    world = Outage().run_for(seconds=30)
    world.fail_starts_of(world.probes)
    world.run_until(lambda _: bool(world.executors_running("new")), within_s=30)
    world.run_for(seconds=5).fail_starts_of({*KEYS, "newer"})
    world.apply_command(cmd.declare_shards("newer"))
    world.run_until(lambda _: len(world.probes) == 2, within_s=60)


def test_a_new_executor_is_filled_although_the_probe_stays_broken():
    world = Outage().run_for(seconds=30)
    world.add_executor("e3")
    world.saves_fail = False
    world.fail_starts_of({"new", *world.probes})
    world.run_until(lambda _: bool(world.executors["e3"].running), within_s=PROBE_EVERY_S)


def test_a_new_executor_costs_one_further_probe_in_an_outage():
    world = Outage().run_for(seconds=30)
    world.add_executor("e3")
    world.fail_starts_of(KEYS)
    assert len(world.run_for(seconds=3 * PROBE_EVERY_S).probes) == 2


def test_balancing_resumes_although_the_probe_stays_broken(monkeypatch):
    monkeypatch.setattr(lost_probe, "WAIT_MAX_S", 2 * PROBE_EVERY_S)
    world = Outage().run_for(seconds=30)
    world.saves_fail = False
    world.fail_starts_of({"new", *world.probes})
    assert len(world.run_for(seconds=PROBE_EVERY_S).probes) == 1
    world.run_until(lambda _: not world.soft_state.verdicts.outages, within_s=PROBE_EVERY_S)

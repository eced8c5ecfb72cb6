"""Runs the system simulation with a script that a test wrote, and inspects the result.

A *script* is a list of `Event`s, each a fault or operator action at a given time. The simulation
normally draws one from its seed, but tests of one particular failure supply their own. A `Scenario`
is one run, and its `faults_s` is the length of the period in which faults occur.
"""

from collections.abc import Sequence
from dataclasses import replace

from coordinator.core.model.events import EventKind
from coordinator.node import Node
from tests.sim.faults import Event
from tests.sim.system.config import draw_config
from tests.sim.system.lines import SHARD_COUNT
from tests.sim.system.programs import NAMESPACE
from tests.sim.system.system import Scenario

BASE_CONFIG = replace(
    draw_config(0),
    delay_s=(0.0002, 0.002),
    executors=3,
    nodes=3,
    spares=0,
    shards=SHARD_COUNT,
    lease_s=2.0,
    skew=0.0,
    stray_ratio=0.0,
    has_disks=False,
    has_locks=False,
    watches_siblings=False,
    has_warmup=False,
    release_timeout_leases=0.3,
    mass_failure_ratio=1.0,
    shares_machine=False,
    poison_threshold=20,
    idle_ttl_s=None,
    has_reads=False,
    finish_timeout_s=None,
    interrupted_operation=None,
    save_leases=0.0,
    concurrent_callbacks=16,
    faults_s=14.0,
)
"""A small system with the optional features turned off."""


def scripted_scenario(script: Sequence[Event], *, seed=1, **config) -> Scenario:
    """Build a simulation whose only faults are `script`. `config` overrides `BASE_CONFIG`."""
    # `only=()` selects none of the seed's own faults.
    scenario = Scenario(seed, only=(), config=replace(BASE_CONFIG, **config))
    scenario.script = [replace(event, number=number) for number, event in enumerate(script)]
    return scenario


def run_without_violation(script: Sequence[Event], *, faults_s=16.0, **config) -> Scenario:
    """Run a script, assert that it violates no invariant, and return the finished simulation."""
    scenario = scripted_scenario(script, faults_s=faults_s, **config)
    assert scenario.run().violation is None
    return scenario


def shard_start_times(scenario: Scenario, *, since_s, until_s) -> list[float]:
    """The times between these two at which any executor started a shard."""
    return _times_in_history(scenario, "starts", since_s, until_s)


def shard_stop_times(scenario: Scenario, *, since_s, until_s) -> list[float]:
    return _times_in_history(scenario, "stops", since_s, until_s)


def _times_in_history(scenario: Scenario, verb, since_s, until_s) -> list[float]:
    # A line of the history reads like "12.345678 e1.1 stops 3": time, process, verb and shard.
    lines = [text.split() for text in scenario.checker.history]
    oldest_time, *_ = lines[0]
    assert float(oldest_time) < since_s, "the history was truncated"
    times_s = [float(time) for time, *words in lines if verb in words]
    return [time_s for time_s in times_s if since_s < time_s < until_s]


def last_run_of_node(scenario: Scenario, name: str) -> Node:
    """The `Node` object of the latest process with this name. Each restart creates a new one."""
    _process, node = scenario.nodes[name].started_processes[-1]
    return node


def logged_event_kinds(scenario: Scenario) -> list[EventKind]:
    """Return the kind of each event in the namespace's event log, as n1 has it at the end."""
    namespace = last_run_of_node(scenario, "n1").store.state.namespaces[NAMESPACE]
    return [event.kind for event in namespace.events]


def count_recoveries(scenario: Scenario) -> int:
    """Count the recoveries from lost state, each of which opens a claim window."""
    return logged_event_kinds(scenario).count(EventKind.CLAIMS_OPENED)

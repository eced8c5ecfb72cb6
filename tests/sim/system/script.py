"""Generates the system simulation's scripts of faults and operator actions.

A *script* is the schedule of one run. Each of its *lines* is an `Event`: a kind of fault or action,
its time, its duration and the machines that it affects.

Each seed uses only a few kinds of faults, and so each of them often. A failure that needs three
kinds within one lease would hardly ever occur if every seed used all kinds.

A script depends only on its seed, not on the run, so removing a line leaves the others unchanged.

Each kind is a method of `injector.Injector` or an operator action in `actions.py`.
"""

import random
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from coordinator.core.state.namespace import NamespaceState
from tests.sim.faults import Event
from tests.sim.system.actions import ACTIONS
from tests.sim.system.config import BOOT_S, SimConfig

SPANS_S: Final = (0.2, 0.6, 1.5, 3.0)
"""Durations of the faults of nodes and links."""
SPANS_IN_LEASES: Final = (0.3, 0.8, 1.5, 3.0)
"""Durations of the other lines, such as executor pauses and partitions, in lease periods."""

BURST_RATIO: Final = 0.25
"""The fraction of lines that follow at once, while the previous one is taking effect."""
BURST_GAP_S: Final = (0.0, 0.1)

# Each weight sets both how likely a seed is to use the kind, and how often it then does.
EXECUTOR_NETWORK_FAULTS: Final = {"isolate_executor": 5, "hang_polls": 6, "hang_acks": 2}
NETWORK_FAULTS: Final = EXECUTOR_NETWORK_FAULTS | {
    "sever": 4,
    "block_pair": 3,
    "block_one_way": 4,
    "isolate_node": 4,
    "lose_packets": 2,
    "slow_one_way": 4,
    "break_on_send": 4,
}
NODE_FAULTS: Final = {
    "pause_node": 4,
    "transfer_leadership": 3,
    "compact": 1,
    "restart_node": 2,
    "close_leader_api": 2,
    "freeze_follower": 1,
    "flap_leadership": 1,
}
# Faults of nodes without disks, which lose their state at every restart.
DISKLESS_FAULTS: Final = {
    "wipe_node": 4,
    "wipe_all": 1,
    "wipe_two": 2,
    "wipe_all_but_stale_node": 4,
    "wipe_all_and_set_clocks_back": 0.3,
}
# Faults of nodes with disks.
DISK_FAULTS: Final = {
    "crash_node": 3,
    "crash_all": 4,
    "power_cut": 3,
    "disk_breaks": 1,
    "disk_full": 1,
    "restore_old_journals": 1.5,
    "toggle_membership": 5,
}
STATE_LOSING_FAULTS: Final = (
    "wipe_all",
    "wipe_two",
    "wipe_all_but_stale_node",
    "wipe_all_and_set_clocks_back",
    "restore_old_journals",
)
EPOCHS_NEED_SURVIVORS: Final = ("wipe_all_and_set_clocks_back", "restore_old_journals")
"""After these faults, epochs keep rising only if an executor that knows the highest one survives.
A random script cannot guarantee that, so it skips the epoch checks."""
# Faults of executors, their callbacks and routers.
PROGRAM_FAULTS: Final = {
    "pause_executor": 5,
    "suspend_executor": 2,
    "crash_executor": 6,
    "crash_twice": 3,
    "leave_executor": 3,
    "deploy_executor": 3,
    "duplicate_executor": 2,
    "hang_callbacks": 4,
    "fail_callbacks": 3,
    "slow_callbacks": 3,
    "block_event_loop": 3,
    "crash_router": 1,
}
LOCK_FAULTS: Final = {"crash_executor": 4, "pause_executor": 2, "replace_lock": 2}
"""These are in every seed whose executors detect each other's exits through lock files."""
KINDS_THAT_NAME_EXECUTORS: Final = frozenset(
    PROGRAM_FAULTS | LOCK_FAULTS | ACTIONS | EXECUTOR_NETWORK_FAULTS
)


class InterruptibleOperation(NamedTuple):
    """An operation of several commits that node faults wait for, to interrupt it.

    Faults at random times would seldom do so.
    """

    is_in_progress: Callable[[NamespaceState], object]
    causes: tuple[str, ...]
    """The kinds of lines that start it."""


INTERRUPTIBLE_OPERATIONS: Final = {
    # An executor has a `predecessor` while it waits for its previous incarnation to end.
    "restart": InterruptibleOperation(
        lambda namespace: any(record.predecessor for record in namespace.executors.values()),
        ("crash_executor", "crash_twice", "duplicate_executor"),
    ),
    "handoff": InterruptibleOperation(
        lambda namespace: namespace.in_flight, ("slow_callbacks", "hang_acks", "hang_callbacks")
    ),
    "reservation": InterruptibleOperation(
        lambda namespace: namespace.reservations, ("deploy_executor",)
    ),
}
MOVES: Final = ("move", "move_many", "brief_drain")
"""Every seed has one of these, because a shard that never moves cannot get two owners."""
REQUIRED_KIND_WEIGHT: Final = 6
"""The weight of a kind that a seed must have, such as the one drawn from `MOVES`."""
STOPS_ALL_SHARDS: Final = ("drain", "leave_executor", "deploy_executor")
"""The kinds that make one executor stop all its shards at once."""
SLOW_SAVE_LEASES: Final = 0.2
"""Seeds whose stops take more than this fraction of a lease to save a shard's state also get one
line from `STOPS_ALL_SHARDS`."""


def _choose(rng: random.Random, weights: Mapping[str, float], count: int) -> dict[str, float]:
    """Choose some kinds, preferring those with high weights."""
    # Sorting by exponential draws gives a weighted sample without replacement.
    ranked = sorted(weights, key=lambda kind: rng.expovariate(weights[kind]))
    return {kind: weights[kind] for kind in ranked[:count]}


def choose_kinds(rng: random.Random, config: SimConfig) -> dict[str, float]:
    """Choose the kinds of one seed, with their relative frequencies."""
    actions = {
        kind: weight for kind, weight in ACTIONS.items() if kind != "retire" or config.is_open
    }
    kinds = (
        _choose(rng, NETWORK_FAULTS, rng.randint(0, 3))
        | _choose(rng, NODE_FAULTS, rng.randint(0, 2))
        | _choose(rng, DISK_FAULTS if config.has_disks else DISKLESS_FAULTS, rng.randint(1, 3))
        | _choose(rng, PROGRAM_FAULTS, rng.randint(0, 3))
        | _choose(rng, actions, rng.randint(0, 4))
        | {rng.choice(MOVES): REQUIRED_KIND_WEIGHT}
    )
    if config.interrupted_operation is not None:
        cause = rng.choice(INTERRUPTIBLE_OPERATIONS[config.interrupted_operation].causes)
        kinds[cause] = REQUIRED_KIND_WEIGHT
    if config.has_locks and config.watches_siblings:
        kinds |= LOCK_FAULTS
    # "restore" loads the namespace from a backup, which the action "backup" must have saved.
    if "restore" in kinds:
        kinds["backup"] = kinds["restore"]
        if not kinds.keys().isdisjoint(STATE_LOSING_FAULTS):
            # The action "lease" changes the lease, and restoring a backup would lengthen a
            # shortened one again. A script that loses state must not do that; see
            # `OperatorActions.may_lengthen_lease`.
            kinds.pop("lease", None)
    return kinds


def _draw_machines(
    rng: random.Random, kind: str, nodes: list[str], executors: list[str]
) -> tuple[str, ...]:
    """Choose the machines that a line affects. Every kind makes the same draws."""
    node, other_node = rng.sample(nodes, 2)
    executor, target_executor = rng.sample(executors, 2)
    # A fault of one link is between a node and either another node or an executor.
    peer = rng.choice([other_node, executor])
    sender, receiver = (node, peer) if rng.random() < 0.5 else (peer, node)
    if kind in KINDS_THAT_NAME_EXECUTORS:
        return executor, target_executor
    if kind in NETWORK_FAULTS and kind != "isolate_node":
        return sender, receiver
    return (node,)


def _draw_span_s(rng: random.Random, kind: str, lease_s: float) -> float:
    """Choose the duration of a line."""
    if kind in KINDS_THAT_NAME_EXECUTORS:
        span_s = rng.choice(SPANS_IN_LEASES) * lease_s
    else:
        span_s = rng.choice(SPANS_S)
    if kind == "wipe_all_but_stale_node":
        # The survivor must fall far behind, because `wipe_two` covers one that is nearly current.
        span_s = max(SPANS_IN_LEASES) * lease_s
    return span_s * rng.uniform(0.5, 1.2)


def draw_script(
    seed: int, config: SimConfig, nodes: list[str], executors: list[str]
) -> tuple[Event, ...]:
    """Generate the script of a seed."""
    rng = random.Random(f"system faults {seed}")
    weights = choose_kinds(rng, config)
    events: list[Event] = []
    at_s = BOOT_S + config.quiet_s + rng.uniform(0.0, 1.0)
    while at_s < BOOT_S + config.faults_s:
        kind = rng.choices([*weights], [*weights.values()])[0]
        names = _draw_machines(rng, kind, nodes, executors)
        span_s = _draw_span_s(rng, kind, config.lease_s)
        # Each kind uses `fraction` in its own way, for example as the rate of packet loss.
        events.append(Event(len(events), at_s, kind, names, span_s, fraction=rng.random()))
        at_s += rng.uniform(*(BURST_GAP_S if rng.random() < BURST_RATIO else config.fault_every_s))
    if config.save_leases > SLOW_SAVE_LEASES:  # make all shards of one executor stop at once
        at_s = BOOT_S + config.faults_s * rng.uniform(0.5, 0.9)
        kind, names = rng.choice(STOPS_ALL_SHARDS), tuple(rng.sample(executors, 2))
        events.append(
            Event(len(events), at_s, kind, names, span_s=2 * config.lease_s, fraction=0.0)
        )
    return tuple(sorted(events, key=lambda event: event.at_s))

"""Builds the lines of scripts that tests write by hand: faults and operator actions.

A *script* lists what happens in one run of the system simulation, and a *line* is one `Event` of
it, which begins at `at_s` simulated seconds. A duration whose name ends in `leases` is a multiple
of the lease.

`injector.py` and `actions.py` carry the lines out. A line has only two general parameters, `span_s`
and `fraction`, so these functions convert their arguments to what each kind expects.
"""

from tests.sim.faults import Event
from tests.sim.system.injector import HANG_EXTRA_LEASES, HANG_MIN_LEASES, SECOND_CRASH_MAX_S

SHARD_COUNT = 8
"""The lines that name a shard assume this many."""
UNUSED = "e3"
"""An operator action always names two executors, the one to act on and a target. This name fills
the place of one that the action ignores."""


def _line(kind, *names, at_s, span_s=1.0, fraction=0.0) -> Event:
    # `scripted.py` numbers the lines when it builds the script.
    return Event(number=0, at_s=at_s, kind=kind, names=names, span_s=span_s, fraction=fraction)


# Operator actions.


def drain(executor, *, at_s):
    return _line("drain", executor, UNUSED, at_s=at_s)


def undrain(executor, *, at_s):
    return _line("undrain", executor, UNUSED, at_s=at_s)


def cordon(executor, *, at_s):
    return _line("cordon", executor, UNUSED, at_s=at_s)


def park(*, shard, at_s):
    return _line("park", UNUSED, UNUSED, at_s=at_s, fraction=shard / SHARD_COUNT)


def pin(*, shard, to, at_s):
    return _line("pin", UNUSED, to, at_s=at_s, fraction=shard / SHARD_COUNT)


def move(*, shard, to, at_s):
    return _line("move", UNUSED, to, at_s=at_s, fraction=shard / SHARD_COUNT)


def move_random_shards(*, to, seed, at_s):
    """Move a third of the shards. `seed`, from 0 to 9, selects them."""
    return _line("move_many", UNUSED, to, at_s=at_s, fraction=seed / 10)


def halve_lease(*, at_s):
    # A high `fraction` would lengthen the lease instead.
    return _line("lease", UNUSED, UNUSED, at_s=at_s, fraction=0.0)


def save_backup(*, at_s):
    return _line("backup", UNUSED, UNUSED, at_s=at_s)


def restore_backup(*, at_s):
    return _line("restore", UNUSED, UNUSED, at_s=at_s)


def add_or_remove_member(node, *, at_s):
    return _line("toggle_membership", node, at_s=at_s)


# Network faults.


def isolate_executor(executor, *, at_s, for_s):
    """Cut an executor or a router off from all nodes."""
    return _line("isolate_executor", executor, at_s=at_s, span_s=for_s)


def isolate_node(node, *, at_s, for_s):
    """Cut a node off from the other nodes. Clients still reach it."""
    return _line("isolate_node", node, at_s=at_s, span_s=for_s)


def partition(first, other, *, at_s, for_s):
    return _line("block_pair", first, other, at_s=at_s, span_s=for_s)


def break_connections(first, other, *, at_s):
    return _line("sever", first, other, at_s=at_s)


def delay_messages(*, sender, receiver, up_to_leases, at_s, for_s):
    return _line("slow_one_way", sender, receiver, at_s=at_s, span_s=for_s, fraction=up_to_leases)


def hang_polls(executor, *, at_s, for_s):
    """Hold back the executor's assignments. Its heartbeats are unaffected."""
    return _line("hang_polls", executor, at_s=at_s, span_s=for_s)


def close_leader_api(*, at_s, for_leases):
    """Close the leader's HTTP port. Raft is unaffected."""
    return _line("close_leader_api", at_s=at_s, span_s=for_leases)


# Node faults. A node stays down for half of a line's `span_s`.


def make_leader(node, *, at_s):
    return _line("transfer_leadership", node, at_s=at_s)


def keep_changing_leader(*, at_s):
    """Change the leader six times, every 0.7 leases."""
    return _line("flap_leadership", at_s=at_s)


def pause_node(node, *, at_s, for_s):
    return _line("pause_node", node, at_s=at_s, span_s=for_s)


def pause_a_follower(*, at_s, for_leases):
    return _line("freeze_follower", at_s=at_s, span_s=for_leases)


def restart_node_gracefully(node, *, at_s, down_s=0.05):
    return _line("restart_node", node, at_s=at_s, span_s=2 * down_s)


def crash_all_nodes(*, at_s, down_s=0.05):
    return _line("crash_all", at_s=at_s, span_s=2 * down_s)


def restart_node_empty(node, *, at_s, down_s=0.5):
    """Here and below, a node that restarts *empty* has lost all of its state."""
    return _line("wipe_node", node, at_s=at_s, span_s=2 * down_s)


def restart_all_nodes_empty(*, at_s, down_s=0.1):
    return _line("wipe_all", at_s=at_s, span_s=2 * down_s)


def restart_two_nodes_empty(*, survivor, at_s, down_s=0.05):
    return _line("wipe_two", survivor, at_s=at_s, span_s=2 * down_s)


def restart_all_nodes_empty_but_a_stale_one(*, stale_from_s, at_s):
    """The survivor is a follower that has been paused since `stale_from_s`."""
    return _line("wipe_all_but_stale_node", at_s=stale_from_s, span_s=at_s - stale_from_s)


def restart_two_followers_empty_with_bootstrap(*, at_s, down_s=0.05):
    """They restart with `--bootstrap`, the option for founding a new cluster."""
    # A high `fraction` selects this variant, in which the named node does not choose the survivor.
    return _line("wipe_two", "n1", at_s=at_s, span_s=2 * down_s, fraction=1.0)


def restart_all_nodes_empty_with_clocks_set_back(*, at_s, down_s=0.05):
    return _line("wipe_all_and_set_clocks_back", at_s=at_s, span_s=2 * down_s)


def restore_old_journals(*, copied_at_s, age_leases, down_leases=0.0):
    """Copy the nodes' disks, and `age_leases` later restart all nodes from the copies."""
    # The nodes stay down for `2 * fraction` leases.
    return _line(
        "restore_old_journals", at_s=copied_at_s, span_s=age_leases, fraction=down_leases / 2
    )


# Executor faults. An executor that exits is restarted within 1.5 s.


def pause_executor(executor, *, at_s, for_s):
    return _line("pause_executor", executor, at_s=at_s, span_s=for_s)


def suspend_executor_machine(executor, *, at_s, for_s):
    return _line("suspend_executor", executor, at_s=at_s, span_s=for_s)


def crash_executor(executor, *, at_s):
    return _line("crash_executor", executor, at_s=at_s)


def crash_executor_twice(executor, *, at_s, again_after_s):
    return _line("crash_twice", executor, at_s=at_s, fraction=again_after_s / SECOND_CRASH_MAX_S)


def stop_executor_gracefully(executor, *, at_s):
    return _line("leave_executor", executor, at_s=at_s)


def deploy_executor(executor, *, at_s):
    """Stop an executor that announces a quick restart."""
    return _line("deploy_executor", executor, at_s=at_s)


def start_second_process(executor, *, at_s):
    """Start another process under the same executor name, as a faulty supervisor might."""
    return _line("duplicate_executor", executor, at_s=at_s)


def replace_lock_file_with_copy(executor, *, at_s):
    """An executor locks this file while it lives. The unlocked copy suggests that it has died."""
    # A high `fraction` would leave no copy.
    return _line("replace_lock", executor, at_s=at_s, fraction=0.0)


def hang_callbacks(executor, *, at_s, for_s, hang_leases):
    """Most callbacks that begin within `for_s` take `hang_leases`."""
    fraction = (hang_leases - HANG_MIN_LEASES) / HANG_EXTRA_LEASES
    return _line("hang_callbacks", executor, at_s=at_s, span_s=for_s, fraction=fraction)


def slow_callbacks(executor, *, at_s, for_s, up_to_leases):
    return _line("slow_callbacks", executor, at_s=at_s, span_s=for_s, fraction=up_to_leases)


def fail_all_callbacks(executor, *, at_s, for_s):
    return _line("fail_callbacks", executor, at_s=at_s, span_s=for_s, fraction=1.0)

"""Carries out the faults and operator actions of a system simulation's script.

A line of kind `x` runs the method `Injector._x`. The line's `names` are the machines that it
affects. `span_s` is its duration, in seconds unless the method says that it counts leases.
`fraction` sets its severity or variant, and is from 0 to 1 in a random script. To *wipe* a node is
to restart it without its state.

A `NodeHost` is a node's machine, whose `node` is None while it is down. A node that starts empty is
*admitted* once it has caught up and may vote, and it `has_state` once it also knows of an election.
The `ReplicaChecker` is notified when a fault may have lost committed entries.

Each line is an `Event`. Its `target` is the first of its `names`, and `number` identifies it in the
script. Executors, routers and the operator are *programs*, and an executor's `alive` lists its
processes.
"""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from tests.sim.disk import Fault
from tests.sim.faults import Event
from tests.sim.system.actions import ACTIONS, OperatorActions
from tests.sim.system.members import MemberChanges
from tests.sim.system.network import SimNetwork
from tests.sim.system.nodes import NodeHost, start_leadership_transfer
from tests.sim.system.programs import (
    NAMESPACE,
    CallbackFaults,
    ExecutorProgram,
    OperatorProgram,
    Program,
)
from tests.sim.system.replicas import ReplicaChecker
from tests.sim.system.script import (
    DISK_FAULTS,
    DISKLESS_FAULTS,
    INTERRUPTIBLE_OPERATIONS,
    NODE_FAULTS,
)
from tests.sim.world import World

OPERATION_POLL_S: Final = 0.05
"""How often a waiting node fault checks whether its operation has begun."""
SECOND_CRASH_MAX_S: Final = 0.2
"""The longest delay of a second crash in a random script. A test's own script may exceed it."""
HANG_MIN_LEASES: Final = 0.5
HANG_EXTRA_LEASES: Final = 6.0


@dataclass(slots=True)
class FaultTargets:
    """The possible targets of faults."""

    world: World
    network: SimNetwork
    nodes: dict[str, NodeHost]
    executors: dict[str, ExecutorProgram]
    routers: dict[str, Program]
    operator: OperatorProgram
    actions: OperatorActions
    replicas: ReplicaChecker
    lease_s: float
    interrupted_operation: str | None
    """The name of the operation that node faults wait for in order to interrupt it, if any."""


def _downtime_s(event: Event) -> float:
    """How long a node stays down after this line has stopped it."""
    return event.span_s / 2


class Injector:
    """Runs a script's lines, skipping faults outside the supported fault model.

    It wipes nodes only when all have caught up.
    """

    def __init__(self, targets: FaultTargets) -> None:
        self.targets = targets
        self.member_changes = MemberChanges(targets.nodes, targets.operator)
        self.crashes = 0
        self.partitions = 0
        """These two count the injected faults, for the outcome of the run."""
        self.is_over = False
        self._pending_wipe: Callable[[], None] | None = None
        """The second step of a `wipe_all_but_stale_node` fault, while its follower falls behind."""

    def inject(self, event: Event) -> None:
        """Run one line, if it is allowed now."""
        if self.is_over:
            return
        if event.kind in ACTIONS:
            self.targets.operator.submit(self.targets.actions.action_for(event))
        elif (
            self.targets.interrupted_operation
            and event.kind in NODE_FAULTS | DISKLESS_FAULTS | DISK_FAULTS
        ):
            self._inject_during_operation(event, self.targets.world.now + 2 * self.targets.lease_s)
        else:
            getattr(self, f"_{event.kind}")(event)

    def _inject_during_operation(self, event: Event, deadline_s: float) -> None:
        """Inject a node fault once all nodes see the operation in progress, or at the deadline."""
        nodes = [host.node for host in self.targets.nodes.values() if host.node]
        namespaces = [node.store.state.namespaces.get(NAMESPACE) for node in nodes]
        operation = INTERRUPTIBLE_OPERATIONS[self.targets.interrupted_operation]
        is_due = all(namespace and operation.is_in_progress(namespace) for namespace in namespaces)
        if not is_due and self.targets.world.now < deadline_s:
            self._call_later(
                OPERATION_POLL_S, lambda: self._inject_during_operation(event, deadline_s)
            )
        else:
            getattr(self, f"_{event.kind}")(event)

    def end(self) -> None:
        """Clear all faults and bring every process back."""
        if self._pending_wipe:
            self._pending_wipe()
        self.is_over = True
        targets = self.targets
        targets.network.heal()
        for host in targets.nodes.values():
            if host.disk is not None:
                host.disk.is_full, host.disk.fault = False, None
            host.resume()
            host.boot()
        for program in (*targets.executors.values(), *targets.routers.values(), targets.operator):
            program.request_faults.clear()
        for program in targets.executors.values():
            program.callback_faults = CallbackFaults()
            for process in list(program.alive):
                process.resume()
            program.ensure_running()

    def _call_later(self, delay_s: float, call: Callable[[], object]) -> None:
        """Call a function after a delay, unless the faults have ended by then."""

        def unless_over() -> None:
            if not self.is_over:
                call()

        self.targets.world.call_after(delay_s, unless_over)

    # Network faults.

    def _sever(self, event: Event) -> None:
        """Break the connections between two machines."""
        self.targets.network.sever_between(*event.names)

    def _block_directions(self, pairs: list[tuple[str, str]], span_s: float) -> None:
        self.partitions += 1
        network = self.targets.network
        for source, target in pairs:
            network.block(source, target)
            self._call_later(
                span_s, lambda source=source, target=target: network.unblock(source, target)
            )

    def _block_pair(self, event: Event) -> None:
        first, other = event.names
        self._block_directions([(first, other), (other, first)], event.span_s)

    def _block_one_way(self, event: Event) -> None:
        first, other = event.names
        self._block_directions([(first, other)], event.span_s)

    def _isolate(self, isolated: str, span_s: float) -> None:
        others = [name for name in self.targets.nodes if name != isolated]
        self._block_directions(
            [(isolated, other) for other in others] + [(other, isolated) for other in others],
            span_s,
        )

    def _isolate_node(self, event: Event) -> None:
        """Partition a node from its peers. Clients can still reach it."""
        self._isolate(event.target, event.span_s)

    def _isolate_executor(self, event: Event) -> None:
        self._isolate(event.target, event.span_s)

    def _lose_packets(self, event: Event) -> None:
        """Lose up to half of the packets in one direction."""
        pair = event.names
        losses = self.targets.network.losses
        losses[pair] = event.fraction * 0.5
        self._call_later(event.span_s, lambda: losses.pop(pair, None))

    def _slow_one_way(self, event: Event) -> None:
        """Delay the data in one direction by up to `fraction` leases."""
        pair = event.names
        slow = self.targets.network.slow
        slow[pair] = event.fraction * self.targets.lease_s
        self._call_later(event.span_s, lambda: slow.pop(pair, None))

    def _break_on_send(self, event: Event) -> None:
        """In one direction, lose whatever is sent and break its connection."""
        pair = event.names
        breaking = self.targets.network.breaking
        breaking.add(pair)
        self._call_later(event.span_s / 2, lambda: breaking.discard(pair))

    def _hang_requests(self, program: Program, route: str, span_s: float) -> None:
        hung = program.request_faults.hung
        hung.append(route)
        self._call_later(span_s, lambda: hung.remove(route))

    def _hang_polls(self, event: Event) -> None:
        """Hold back the long polls of one executor, or with a high `fraction` of all clients."""
        if event.fraction <= 0.7:
            self._hang_requests(self._executor_of(event), "/assignments", event.span_s)
            return
        for executor in self.targets.executors.values():
            self._hang_requests(executor, "/assignments", event.span_s)
        for router in self.targets.routers.values():
            self._hang_requests(router, "/routing", event.span_s)

    def _hang_acks(self, event: Event) -> None:
        self._hang_requests(self._executor_of(event), "/acks", event.span_s)

    # Node faults.

    def _pause_node(self, event: Event) -> None:
        host = self.targets.nodes[event.target]
        process = host.process
        if process is not None and not process.is_paused:
            process.pause()
            self._call_later(event.span_s, process.resume)

    def _transfer_leadership(self, event: Event) -> None:
        for host in self.targets.nodes.values():
            host.submit(lambda node: start_leadership_transfer(node, event.target))

    def _compact(self, event: Event) -> None:
        host = self.targets.nodes[event.target]
        host.submit(lambda node: node.consensus._raft.engine.forceLogCompaction())

    def _may_wipe(self, name: str) -> bool:
        """Allow one failure at a time. A node counts as failed until it has caught up."""
        hosts = self.targets.nodes.values()
        return self.targets.nodes[name].is_up and all(
            host.has_state and not host.is_leaving for host in hosts
        )

    def _kill_and_restart(self, name: str, down_s: float) -> None:
        host = self.targets.nodes[name]
        if host.is_up:
            self.crashes += 1
            host.kill()
            self._call_later(down_s, host.boot)

    def _wipe_node(self, event: Event) -> None:
        """Restart one node that has no disk, so that it forgets its state."""
        if self._may_wipe(event.target):
            self._kill_and_restart(event.target, _downtime_s(event))

    def _wipe_all(self, event: Event) -> None:
        """Wipe all nodes, so that ownership must be rebuilt from executors' claims."""
        if all(host.is_up and host.is_admitted for host in self.targets.nodes.values()):
            self._wipe(list(self.targets.nodes), _downtime_s(event))

    def _wipe(self, names: list[str], down_s: float) -> None:
        """Restart nodes that have no disks."""
        for name in names:
            self._kill_and_restart(name, down_s)
        if 2 * len(names) > len(self.targets.nodes):  # a majority
            self.targets.replicas.record_loss()

    def _wipe_two(self, event: Event) -> None:
        """Wipe two nodes other than the named one.

        With a high `fraction`, wipe two followers instead, and restart them with `--bootstrap`.
        """
        if not self._may_wipe(event.target):
            return
        nodes = self.targets.nodes
        uses_bootstrap = event.fraction > 0.7 and self._is_fully_connected()
        if uses_bootstrap:
            others = self._followers()
        else:
            others = [name for name in nodes if name != event.target]
        for name in others[:2]:
            nodes[name].bootstrap = uses_bootstrap
        self._wipe(others[:2], _downtime_s(event))

    def _wipe_all_but_stale_node(self, event: Event) -> None:
        """Pause or isolate a follower for up to a few leases. Then wipe all other nodes."""
        followers = self._followers()
        name = followers[event.number % len(followers)]
        if self._pending_wipe or not self._may_wipe(name):
            return

        def wipe_others() -> None:
            self._pending_wipe = None
            if self._may_wipe(name):
                self._wipe([other for other in self.targets.nodes if other != name], down_s=0.1)

        self._pending_wipe = wipe_others
        self._call_later(event.span_s, wipe_others)
        make_lag = self._pause_node if event.fraction < 0.5 else self._isolate_node
        # The follower returns just after the wipe, so that it cannot catch up before.
        make_lag(replace(event, names=(name,), span_s=event.span_s + 0.01))

    def _is_fully_connected(self) -> bool:
        """Whether all nodes can reach each other, which `--bootstrap` needs to be harmless."""
        network, hosts = self.targets.network, self.targets.nodes.values()
        is_paused = any(host.process and host.process.is_paused for host in hosts)
        return not (
            is_paused or network.blocked or network.slow or network.losses or network.breaking
        )

    def _wipe_all_and_set_clocks_back(self, event: Event) -> None:
        """Wipe all nodes, and restart them with their clocks ten minutes back."""
        self._wipe_all(event)
        for host in self.targets.nodes.values():
            host.machine.wall_error_s -= 600.0

    def _restore_old_journals(self, event: Event) -> None:
        """Copy all disks now. After `span_s` leases, restart all nodes from the copies.

        They stay down for `2 * fraction` leases.
        """
        nodes = self.targets.nodes
        copies = {name: deepcopy(host.disk) for name, host in nodes.items()}
        changes_at_copy = self.member_changes.finished

        def restore() -> None:
            if self.member_changes.started != changes_at_copy:
                return  # the copies belong to other members
            down_s = 2 * event.fraction * self.targets.lease_s
            for name, disk in copies.items():
                self._kill_and_restart(name, down_s)
                assert disk is not None
                nodes[name].disk, disk.is_full = disk, False
            self.targets.replicas.record_rollback()

        if all(host.has_state for host in self.member_changes.members):
            self._call_later(event.span_s * self.targets.lease_s, restore)

    def _toggle_membership(self, event: Event) -> None:
        """Add the node to the cluster, or remove it if it is a member."""
        self.member_changes.toggle(event.target)

    def _followers(self) -> list[str]:
        hosts = self.targets.nodes.values()
        return [host.name for host in hosts if not (host.node and host.node.leader.is_leading)]

    def _close_leader_api(self, event: Event) -> None:
        """Close the leader's API port for `span_s` leases. Raft is unaffected."""
        network = self.targets.network
        for name in sorted(self.targets.nodes.keys() - self._followers()):
            address = self.targets.nodes[name].settings.api_address
            network.close_port(address)
            reopen = partial(network.closed_ports.discard, address)
            self._call_later(event.span_s * self.targets.lease_s, reopen)

    def _freeze_follower(self, event: Event) -> None:
        """Pause a follower for `span_s` leases."""
        followers = self._followers()
        name = followers[int(event.fraction * len(followers))]
        self._pause_node(replace(event, names=(name,), span_s=event.span_s * self.targets.lease_s))

    def _flap_leadership(self, event: Event) -> None:
        """Change the leader six times, every 0.7 leases."""

        def transfer_to_first_follower() -> None:
            self._transfer_leadership(replace(event, names=tuple(self._followers())))

        for turn in range(6):
            self._call_later(0.7 * turn * self.targets.lease_s, transfer_to_first_follower)

    def _crash_node(self, event: Event) -> None:
        self._kill_and_restart(event.target, _downtime_s(event))

    def _crash_all(self, event: Event) -> None:
        for name in self.targets.nodes:
            self._kill_and_restart(name, _downtime_s(event))

    def _restart_node(self, event: Event) -> None:
        host = self.targets.nodes[event.target]
        if host.process is None or (host.disk is None and not self._may_wipe(host.name)):
            return
        host.stop()
        self.crashes += 1
        # Restart after the graceful stop, even if the faults have ended by then.
        host.process.on_exit.append(
            lambda: self.targets.world.call_after(_downtime_s(event), host.boot)
        )

    def _power_cut(self, event: Event) -> None:
        """Cut the power in the next commit: before its write, or with a high `fraction` after."""
        disk = self.targets.nodes[event.target].disk
        if disk is not None and self.targets.nodes[event.target].is_up:
            self.crashes += 1
            disk.fail_next_commit(
                Fault.POWER_CUT_BEFORE_WRITE
                if event.fraction < 0.5
                else Fault.POWER_CUT_AFTER_WRITE
            )

    def _disk_breaks(self, event: Event) -> None:
        """Fail the next commit with an I/O error. A low `fraction` stores its data anyway."""
        host = self.targets.nodes[event.target]
        if host.disk is not None and host.is_up:
            self.crashes += 1
            host.has_broken_disk = True
            host.disk.fail_next_commit(Fault.IO_ERROR, is_stored=event.fraction < 0.5)

    def _disk_full(self, event: Event) -> None:
        disk = self.targets.nodes[event.target].disk
        if disk is not None:
            disk.is_full = True
            self._call_later(event.span_s, lambda: setattr(disk, "is_full", False))

    # Client program faults.

    def _executor_of(self, event: Event) -> ExecutorProgram:
        return self.targets.executors[event.target]

    def _pause_executor(self, event: Event) -> None:
        for process in self._executor_of(event).alive[-1:]:  # the newest process, if any
            process.pause()
            self._call_later(event.span_s, process.resume)

    def _suspend_executor(self, event: Event) -> None:
        """Suspend an executor's machine. Timers stop, but the lease clock keeps running."""
        for process in self._executor_of(event).alive[-1:]:  # the newest process, if any
            process.suspend()
            self._call_later(event.span_s, process.resume)

    def _crash_executor(self, event: Event) -> None:
        self.crashes += 1
        self._executor_of(event).crash()

    def _crash_twice(self, event: Event) -> None:
        """Crash an executor, and its next process at about the time of its first heartbeat."""
        program = self._executor_of(event)
        program.crash()
        program.boot()
        self.crashes += 2
        self._call_later(SECOND_CRASH_MAX_S * event.fraction, program.crash)

    def _leave_executor(self, event: Event) -> None:
        self._executor_of(event).leave()

    def _deploy_executor(self, event: Event) -> None:
        """Stop an executor and restart it soon with the next version."""
        program = self._executor_of(event)
        program.version = "2"
        program.leave(back_within_s=event.span_s)

    def _duplicate_executor(self, event: Event) -> None:
        """Start a second process under the same name, as a faulty supervisor might."""
        program = self._executor_of(event)
        if len(program.alive) < 2:
            program.boot()

    def _replace_lock(self, event: Event) -> None:
        """Move an executor's lock file away, and usually leave an unlocked copy in its place.

        An executor locks that file to reserve its name on its machine.
        """
        folder = self._executor_of(event).context.lock_dir
        assert folder is not None
        for path in [*folder.glob(f"*+{event.target}.lock")]:  # NAMESPACE+EXECUTOR.lock
            moved = path.rename(folder / f"moved-{event.number}")
            if event.fraction < 0.7:
                path.write_bytes(moved.read_bytes())

    def _set_callback_faults(self, event: Event, faults: CallbackFaults) -> None:
        program = self._executor_of(event)
        program.callback_faults = faults
        self._call_later(
            event.span_s, lambda: setattr(program, "callback_faults", CallbackFaults())
        )

    def _hang_callbacks(self, event: Event) -> None:
        """Make most of an executor's callbacks hang, for longer with a higher `fraction`."""
        hang_s = (HANG_MIN_LEASES + HANG_EXTRA_LEASES * event.fraction) * self.targets.lease_s
        self._set_callback_faults(event, CallbackFaults(hang_ratio=0.7, hang_s=hang_s))

    def _fail_callbacks(self, event: Event) -> None:
        self._set_callback_faults(event, CallbackFaults(fail_ratio=0.3 + 0.7 * event.fraction))

    def _slow_callbacks(self, event: Event) -> None:
        self._set_callback_faults(
            event, CallbackFaults(slow_s=event.fraction * self.targets.lease_s)
        )

    def _block_event_loop(self, event: Event) -> None:
        """Make half of an executor's callbacks block its event loop."""
        block_s = (0.2 + 2.5 * event.fraction) * self.targets.lease_s
        self._set_callback_faults(event, CallbackFaults(block_ratio=0.5, block_s=block_s))

    def _crash_router(self, event: Event) -> None:
        del event
        for router in self.targets.routers.values():
            router.crash()

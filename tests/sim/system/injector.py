"""Carries out the faults and operator actions of a script."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from tests.sim.disk import Fault
from tests.sim.faults import Event
from tests.sim.system.members import MemberChanges
from tests.sim.system.nodes import NodePlace, transfer
from tests.sim.system.orders import ORDERS, Orders
from tests.sim.system.programs import NAMESPACE, ExecutorProgram, Mood, OperatorProgram, Program
from tests.sim.system.replicas import Replicas
from tests.sim.system.script import AIMS, DISKS, MEMORY, NODES
from tests.sim.system.wires import Wires
from tests.sim.world import World

AIM_INTERVAL_S: Final = 0.05


@dataclass(slots=True)
class Cast:
    """The possible targets of faults."""

    world: World
    wires: Wires
    nodes: dict[str, NodePlace]
    executors: dict[str, ExecutorProgram]
    routers: dict[str, Program]
    operator: OperatorProgram
    orders: Orders
    replicas: Replicas
    lease_s: float
    aim: str | None


class Injector:
    """Runs a script's lines, skipping faults outside the supported fault model.

    It wipes nodes only when all have caught up.
    """

    def __init__(self, cast: Cast) -> None:
        self.cast = cast
        self.changes = MemberChanges(cast.nodes, cast.operator)
        self.crashes = 0
        self.partitions = 0
        self.is_over = False
        self._wipe_others: Callable[[], None] | None = None
        """Completes the `stale_survivor` fault that is in progress."""

    def carry_out(self, event: Event) -> None:
        """Run one line, if it is allowed now."""
        if self.is_over:
            return
        if event.kind in ORDERS:
            self.cast.operator.order(self.cast.orders.of(event))
        elif self.cast.aim and event.kind in NODES | MEMORY | DISKS:
            self._aim(event, self.cast.world.now + 2 * self.cast.lease_s)
        else:
            getattr(self, f"_{event.kind}")(event)

    def _aim(self, event: Event, deadline_s: float) -> None:
        """Inject a node fault once all nodes see the operation in progress, or at the deadline."""
        nodes = [place.node for place in self.cast.nodes.values() if place.node]
        namespaces = [node.store.state.namespaces.get(NAMESPACE) for node in nodes]
        is_due = all(one and AIMS[self.cast.aim].is_in_progress(one) for one in namespaces)
        if not is_due and self.cast.world.now < deadline_s:
            self._later(AIM_INTERVAL_S, lambda: self._aim(event, deadline_s))
        else:
            getattr(self, f"_{event.kind}")(event)

    def end(self) -> None:
        """Clear all faults and bring every process back."""
        if self._wipe_others:
            self._wipe_others()
        self.is_over = True
        cast = self.cast
        cast.wires.heal()
        for place in cast.nodes.values():
            if place.disk is not None:
                place.disk.is_full, place.disk.fault = False, None
            place.resume()
            place.boot()
        for program in (*cast.executors.values(), *cast.routers.values(), cast.operator):
            program.request_faults.clear()
        for program in cast.executors.values():
            program.mood = Mood()
            for process in list(program.alive):
                process.resume()
            program.ensure()

    def _later(self, span_s: float, call: Callable[[], object]) -> None:
        def unless_over() -> None:
            if not self.is_over:
                call()

        self.cast.world.after(span_s, unless_over)

    # Network faults.

    def _sever(self, event: Event) -> None:
        self.cast.wires.sever_between(*event.names)

    def _cut(self, pairs: list[tuple[str, str]], span_s: float) -> None:
        self.partitions += 1
        wires = self.cast.wires
        for here, there in pairs:
            wires.block(here, there)
            self._later(span_s, lambda here=here, there=there: wires.unblock(here, there))

    def _block_pair(self, event: Event) -> None:
        one, other = event.names
        self._cut([(one, other), (other, one)], event.span_s)

    def _block_one_way(self, event: Event) -> None:
        one, other = event.names
        self._cut([(one, other)], event.span_s)

    def _isolate(self, alone: str, span_s: float) -> None:
        others = [name for name in self.cast.nodes if name != alone]
        self._cut([(alone, one) for one in others] + [(one, alone) for one in others], span_s)

    def _isolate_node(self, event: Event) -> None:
        """Partition a node from its peers. Clients can still reach it."""
        self._isolate(event.names[0], event.span_s)

    def _isolate_executor(self, event: Event) -> None:
        self._isolate(event.names[0], event.span_s)

    def _lose_one_way(self, event: Event) -> None:
        pair = (event.names[0], event.names[1])
        losses = self.cast.wires.losses
        losses[pair] = event.share * 0.5
        self._later(event.span_s, lambda: losses.pop(pair, None))

    def _slow_one_way(self, event: Event) -> None:
        pair = (event.names[0], event.names[1])
        slow = self.cast.wires.slow
        slow[pair] = event.share * self.cast.lease_s
        self._later(event.span_s, lambda: slow.pop(pair, None))

    def _swallow_answers(self, event: Event) -> None:
        pair = (event.names[0], event.names[1])
        swallowed = self.cast.wires.swallowed
        swallowed.add(pair)
        self._later(event.span_s / 2, lambda: swallowed.discard(pair))

    def _hang_requests(self, program: Program, route: str, span_s: float) -> None:
        hung = program.request_faults.hung
        hung.append(route)
        self._later(span_s, lambda: hung.remove(route))

    def _hang_polls(self, event: Event) -> None:
        """Hold back the long polls of one executor, or of all clients. Heartbeats continue."""
        executors = self.cast.executors
        is_all = event.share > 0.7
        for name in executors if is_all else event.names[:1]:
            self._hang_requests(executors[name], "/assignments", event.span_s)
        for router in self.cast.routers.values() if is_all else ():
            self._hang_requests(router, "/routing", event.span_s)

    def _hang_acks(self, event: Event) -> None:
        self._hang_requests(self.cast.executors[event.names[0]], "/acks", event.span_s)

    # Node faults.

    def _pause_node(self, event: Event) -> None:
        place = self.cast.nodes[event.names[0]]
        process = place.process
        if process is not None and not process.is_paused:
            process.pause()
            self._later(event.span_s, process.resume)

    def _transfer(self, event: Event) -> None:
        for place in self.cast.nodes.values():
            place.order(lambda node: transfer(node, event.names[0]))

    def _compact(self, event: Event) -> None:
        place = self.cast.nodes[event.names[0]]
        place.order(lambda node: node.consensus._raft.engine.forceLogCompaction())

    def _may_forget(self, name: str) -> bool:
        """Allow one failure at a time. A node counts as failed until it has caught up."""
        places = self.cast.nodes.values()
        return self.cast.nodes[name].is_up and all(
            place.remembers and not place.is_leaving for place in places
        )

    def _down(self, name: str, span_s: float) -> None:
        place = self.cast.nodes[name]
        if place.is_up:
            self.crashes += 1
            place.kill()
            self._later(span_s / 2, place.boot)

    def _forget(self, event: Event) -> None:
        if self._may_forget(event.names[0]):
            self._down(event.names[0], event.span_s)

    def _lose_all(self, event: Event) -> None:
        """Wipe all nodes, so that ownership must be rebuilt from executors' claims."""
        if all(place.is_up and place.is_admitted for place in self.cast.nodes.values()):
            self._wipe(list(self.cast.nodes), event.span_s)

    def _wipe(self, names: list[str], span_s: float) -> None:
        """Restart nodes that have no disks."""
        for name in names:
            self._down(name, span_s)
        if 2 * len(names) > len(self.cast.nodes):
            self.cast.replicas.record_loss()

    def _forget_two(self, event: Event) -> None:
        """Restart two nodes empty. With a high `share`, they are followers with `--bootstrap`."""
        if not self._may_forget(event.names[0]):
            return
        nodes, has_flag = self.cast.nodes, event.share > 0.7 and self._is_calm()
        others = self._followers() if has_flag else [n for n in nodes if n != event.names[0]]
        for name in others[:2]:
            nodes[name].bootstrap = has_flag
        self._wipe(others[:2], event.span_s)

    def _stale_survivor(self, event: Event) -> None:
        """Pause or isolate a follower for up to a few leases. Then wipe all other nodes."""
        followers = self._followers()
        name = followers[event.number % len(followers)]
        if self._wipe_others or not self._may_forget(name):
            return

        def wipe_others() -> None:
            self._wipe_others = None
            if self._may_forget(name):
                self._wipe([other for other in self.cast.nodes if other != name], 0.2)

        self._wipe_others = wipe_others
        self._later(event.span_s, wipe_others)
        lag = self._pause_node if event.share < 0.5 else self._isolate_node
        lag(replace(event, names=(name,), span_s=event.span_s + 0.01))

    def _is_calm(self) -> bool:
        """Whether all nodes can reach each other, which `--bootstrap` needs to be harmless."""
        wires, places = self.cast.wires, self.cast.nodes.values()
        is_paused = any(place.process and place.process.is_paused for place in places)
        return not (is_paused or wires.blocked or wires.slow or wires.losses or wires.swallowed)

    def _clocks_back(self, event: Event) -> None:
        """Wipe all nodes, and restart them with their clocks ten minutes back."""
        self._lose_all(event)
        for place in self.cast.nodes.values():
            place.machine.wall_off_s -= 600.0

    def _old_journals(self, event: Event) -> None:
        """Copy all journals now. Later, kill all nodes and restart them from the copies."""
        nodes = self.cast.nodes
        copies = {name: deepcopy(place.disk) for name, place in nodes.items()}

        finished = self.changes.finished

        def restore() -> None:
            if self.changes.started != finished:
                return  # the copies belong to other members
            for name, disk in copies.items():
                self._down(name, event.share * 4 * self.cast.lease_s)
                assert disk is not None
                nodes[name].disk, disk.is_full = disk, False
            self.cast.replicas.record_rollback()

        if all(place.remembers for place in self.changes.members):
            self._later(event.span_s * self.cast.lease_s, restore)

    def _change_member(self, event: Event) -> None:
        self.changes.toggle(event.names[0])

    def _followers(self) -> list[str]:
        places = self.cast.nodes.values()
        return [place.name for place in places if not (place.node and place.node.leader.is_leading)]

    def _close_leader_api(self, event: Event) -> None:
        wires = self.cast.wires
        for name in sorted(self.cast.nodes.keys() - self._followers()):
            address = self.cast.nodes[name].settings.api_address
            wires.close_port(address)
            reopen = partial(wires.closed_ports.discard, address)
            self._later(event.span_s * self.cast.lease_s, reopen)

    def _freeze_follower(self, event: Event) -> None:
        followers = self._followers()
        name = followers[int(event.share * len(followers))]
        self._pause_node(replace(event, names=(name,), span_s=event.span_s * self.cast.lease_s))

    def _flap(self, event: Event) -> None:
        """Change the leader six times, every 0.7 leases."""

        def change() -> None:
            self._transfer(replace(event, names=tuple(self._followers())))

        for turn in range(6):
            self._later(0.7 * turn * self.cast.lease_s, change)

    def _crash(self, event: Event) -> None:
        self._down(event.names[0], event.span_s)

    def _crash_all(self, event: Event) -> None:
        for name in self.cast.nodes:
            self._down(name, event.span_s)

    def _restart_node(self, event: Event) -> None:
        place = self.cast.nodes[event.names[0]]
        if place.process is None or (place.disk is None and not self._may_forget(place.name)):
            return
        place.stop()
        self.crashes += 1
        # Restart after the graceful stop, even if the recovery phase has begun by then.
        place.process.gone.append(lambda: self.cast.world.after(event.span_s / 2, place.boot))

    def _power_cut(self, event: Event) -> None:
        disk = self.cast.nodes[event.names[0]].disk
        if disk is not None and self.cast.nodes[event.names[0]].is_up:
            self.crashes += 1
            disk.arm(Fault.CUT_BEFORE if event.share < 0.5 else Fault.CUT_AFTER)

    def _disk_breaks(self, event: Event) -> None:
        place = self.cast.nodes[event.names[0]]
        if place.disk is not None and place.is_up:
            self.crashes += 1
            place.has_broken_disk = True
            place.disk.arm(Fault.BROKEN, keeps=event.share < 0.5)

    def _disk_full(self, event: Event) -> None:
        disk = self.cast.nodes[event.names[0]].disk
        if disk is not None:
            disk.is_full = True
            self._later(event.span_s, lambda: setattr(disk, "is_full", False))

    # Client program faults.

    def _pause_executor(self, event: Event) -> None:
        for process in self.cast.executors[event.names[0]].alive[-1:]:
            process.pause()
            self._later(event.span_s, process.resume)

    def _suspend_executor(self, event: Event) -> None:
        """Suspend an executor's machine. Timers stop, but the lease clock keeps running."""
        for process in self.cast.executors[event.names[0]].alive[-1:]:
            process.suspend()
            self._later(event.span_s, process.resume)

    def _crash_executor(self, event: Event) -> None:
        self.crashes += 1
        self.cast.executors[event.names[0]].crash()

    def _crash_twice(self, event: Event) -> None:
        """Crash an executor, and its next process at about the time of its first heartbeat."""
        program = self.cast.executors[event.names[0]]
        program.crash()
        program.boot()
        self.crashes += 2
        self._later(0.2 * event.share, program.crash)

    def _leave_executor(self, event: Event) -> None:
        self.cast.executors[event.names[0]].leave()

    def _deploy_executor(self, event: Event) -> None:
        """Stop an executor and restart it soon with the next version."""
        program = self.cast.executors[event.names[0]]
        program.version = "2"
        program.leave(back_within_s=event.span_s)

    def _twin_executor(self, event: Event) -> None:
        """Start a second process under the same name, as a faulty supervisor might."""
        program = self.cast.executors[event.names[0]]
        if len(program.alive) < 2:
            program.boot()

    def _in_mood(self, event: Event, mood: Mood) -> None:
        program = self.cast.executors[event.names[0]]
        program.mood = mood
        self._later(event.span_s, lambda: setattr(program, "mood", Mood()))

    def _hang(self, event: Event) -> None:
        hang_s = (0.5 + 6.0 * event.share) * self.cast.lease_s
        self._in_mood(event, Mood(hangs=0.7, hang_s=hang_s))

    def _fail(self, event: Event) -> None:
        self._in_mood(event, Mood(fails=0.3 + 0.7 * event.share))

    def _slow(self, event: Event) -> None:
        self._in_mood(event, Mood(slow_s=event.share * self.cast.lease_s))

    def _block(self, event: Event) -> None:
        block_s = (0.2 + 2.5 * event.share) * self.cast.lease_s
        self._in_mood(event, Mood(blocks=0.5, block_s=block_s))

    def _crash_router(self, event: Event) -> None:
        del event
        for router in self.cast.routers.values():
            router.crash()

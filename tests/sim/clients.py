"""Simulated clients of the real state machine, whose history must be linearizable.

The consensus simulation (`consensus.py`) runs these clients while it injects faults into Raft
nodes, and calls `check_final_state` at the end.

The clients write and read *registers*: small, independent parts of the state, which `registers.py`
models. A register is a shard's pin ("pin:0"), an executor's drain ("drain:d1") or a shard's owner
("own:2"). Clients know neither the injected faults nor the expected responses.

A write that may have taken effect is retried only if it has an idempotency key. `commands.Once`
adds that key to a command. The `digest` in `Once` is arbitrary here, because no key is reused.

A node responds to an attempt with "done" and the result, with "refused" and the leader's name if
the attempt can never take effect, or with "unknown". `world` is the virtual clock and scheduler.
"""

import math
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from coordinator.core import commands
from coordinator.core.model.policy import HandoffPolicy, Policy
from coordinator.core.model.shard import Cause
from coordinator.core.model.types import (
    Claim,
    ExecutorProfile,
    NamespaceKind,
    Placement,
    TargetKind,
)
from tests.sim import registers
from tests.sim.checker import Violation
from tests.sim.cluster import SimCluster
from tests.sim.linearizable import UNKNOWN, Operation, Undecided, find_conflict
from tests.sim.machine import SimStateMachine
from tests.sim.node import SimNode
from tests.store.encoding import encode_entry

NAMESPACE: Final = "s"
OWNER_EXECUTORS: Final = ("e1", "e2", "e3")
DRAINED_EXECUTORS: Final = ("d1", "d2")
PINNED_SHARDS: Final = ("0", "1")
MOVED_SHARDS: Final = ("2", "3")
CLIENTS: Final = 4
REQUEST_TIMEOUT_S: Final = 0.8
"""Request timeout, after which the client tries another node or gives up."""
OPERATION_TIMEOUT_S: Final = 3.0
PAUSE_S: Final = (0.05, 0.4)
"""The range of a client's pause between two operations."""
OPERATIONS_MAX: Final = 300
"""Limit per register, which keeps the linearizability search short. A client that picks a full
register stops."""


@dataclass(slots=True)
class Call:
    """An operation in progress."""

    client: str
    register: str
    """Kind and key, such as "pin:0"."""
    name: str
    """The operation, such as "pin", "move" or "read"."""
    argument: Any
    called_s: float
    send: Callable[[SimNode, Call, int], None]
    """Sends the attempt with this number to a node."""
    is_retry_safe: bool
    """Whether a retry is safe: the operation is a read or has an idempotency key."""
    attempts: int = 0
    refused_attempts: int = 0
    """How many attempts were definitely rejected."""
    is_over: bool = False


class Clients:
    """A group of clients that each run one operation at a time."""

    def __init__(self, cluster: SimCluster, seed: int) -> None:
        self.cluster = cluster
        self.world = cluster.world
        self.rng = random.Random(f"clients {seed}")
        self.history: dict[str, list[Operation]] = {}
        self.pending_calls: list[Call] = []
        self._leader_hint: str | None = None
        self._operation_number = 0
        """Numbers the operations, to make their keys, notes and ids unique."""
        self._is_closed = False

    # Setup: create executors and assigned shards, using idempotency keys.

    def start(self) -> None:
        """Create the namespace, then start the clients."""
        self._set_up(setup_commands())

    def _set_up(self, remaining: list[commands.Command]) -> None:
        """Commit the commands in `remaining` one after the other, then start the clients."""
        if not remaining:
            for number in range(CLIENTS):
                self.world.call_after(
                    self.rng.uniform(*PAUSE_S), self._start_operation, f"c{number}"
                )
            return
        entry = commands.Once(key=f"set-up {len(remaining)}", digest="", command=remaining[0])
        is_done = False

        def on_result(kind: str, _result: Any) -> None:
            nonlocal is_done
            if kind == "done" and not is_done:
                is_done = True
                self._set_up(remaining[1:])

        def submit_until_done() -> None:
            if not is_done and not self._is_closed:
                node = self._choose_node()
                if node is not None:
                    node.submit(encode_entry(entry), on_result)
                self.world.call_after(0.3, submit_until_done)

        submit_until_done()

    # Operations.

    def _start_operation(self, client: str) -> None:
        if self._is_closed:
            return
        call = self.build_random_call(client)
        if len(self.history.get(call.register, ())) < OPERATIONS_MAX:
            self.pending_calls.append(call)
            self._send_attempt(call)

    def build_random_call(self, client: str) -> Call:
        self._operation_number += 1
        build = self.rng.choice(
            (self._build_pin_call, self._build_drain_call, self._build_owner_call)
        )
        return build(client)

    def _build_write(
        self, client: str, register: str, name: str, argument: Any, command: commands.Command
    ) -> Call:
        """`command` goes to a node. `name` and `argument` describe it to the register's model."""
        has_key = self.rng.random() < 0.7
        entry: commands.Entry = command
        if has_key:
            entry = commands.Once(key=f"key {self._operation_number}", digest=name, command=command)
        payload = encode_entry(entry)

        def send(node: SimNode, call: Call, attempt: int) -> None:
            node.submit(payload, partial(self._on_result, call, attempt, node.name))

        return Call(client, register, name, argument, self.world.now, send, is_retry_safe=has_key)

    def _build_read(
        self, client: str, register: str, read: Callable[[SimStateMachine], Any]
    ) -> Call:
        def send(node: SimNode, call: Call, attempt: int) -> None:
            # After a loss of committed entries, the namespace may be gone. The read then times out.
            if (
                self.cluster.checker.lost_from is None
                or NAMESPACE in node.machine.product_machine.state.namespaces
            ):
                node.read_linearizably(read, partial(self._on_result, call, attempt, node.name))

        return Call(client, register, "read", None, self.world.now, send, is_retry_safe=True)

    def _build_pin_call(self, client: str) -> Call:
        key = self.rng.choice(PINNED_SHARDS)
        register = f"pin:{key}"
        command: commands.Command
        match self.rng.choices(("pin", "unpin", "read"), weights=(4, 1, 4))[0]:
            case "pin":
                executor, note = self.rng.choice(OWNER_EXECUTORS), f"note {self._operation_number}"
                command = commands.PinShard(
                    namespace=NAMESPACE, key=key, executor=executor, note=note
                )
                return self._build_write(client, register, "pin", (executor, note), command)
            case "unpin":
                command = commands.UnpinShard(namespace=NAMESPACE, key=key)
                return self._build_write(client, register, "unpin", None, command)
            case _:
                return self._build_read(client, register, partial(_read_pin, key))

    def _build_drain_call(self, client: str) -> Call:
        target = self.rng.choice(DRAINED_EXECUTORS)
        register = f"drain:{target}"
        command: commands.Command
        match self.rng.choices(("drain", "undrain", "read"), weights=(3, 2, 4))[0]:
            case "drain":
                name = f"drain-{self._operation_number}"
                command = commands.StartDrain(
                    namespace=NAMESPACE,
                    id=name,
                    kind=TargetKind.EXECUTOR,
                    target=target,
                    reason="",
                    by=client,
                    at_ms=self._operation_number,
                )
                return self._build_write(client, register, "drain", name, command)
            case "undrain":
                command = commands.EndDrain(
                    namespace=NAMESPACE, kind=TargetKind.EXECUTOR, target=target
                )
                return self._build_write(client, register, "undrain", target, command)
            case _:
                return self._build_read(client, register, partial(_read_drain, target))

    def _build_owner_call(self, client: str) -> Call:
        """Build a move, a read or a release. A release names the last owner and epoch read."""
        key = self.rng.choice(MOVED_SHARDS)
        register = f"own:{key}"
        command: commands.Command
        recent = self.history.get(register, [])[-8:]
        reads = [operation for operation in recent if operation.name == "read"]
        match self.rng.choices(("move", "release", "read"), weights=(3, 3 if reads else 0, 5))[0]:
            case "move":
                target = self.rng.choice(OWNER_EXECUTORS)
                command = commands.MoveShard(
                    namespace=NAMESPACE, key=key, target=target, at_ms=self._operation_number
                )
                return self._build_write(client, register, "move", target, command)
            case "release":
                executor, _, epoch = reads[-1].result
                command = commands.Acknowledge(
                    namespace=NAMESPACE,
                    executor=executor,
                    incarnation=executor,
                    released=(Claim(key=key, epoch=epoch),),
                    prepared=(),
                    failed=(),
                    at_ms=self._operation_number,
                )
                return self._build_write(client, register, "release", (executor, epoch), command)
            case _:
                return self._build_read(client, register, partial(_read_owner, key))

    # Retries.

    def _choose_node(self) -> SimNode | None:
        """Choose a node for a request, usually the apparent leader."""
        nodes = self.cluster.nodes
        running = [name for name in self.cluster.names if name in nodes and nodes[name].is_running]
        leaders = [name for name in running if nodes[name].raft.engine.is_leader]
        if self._leader_hint in running and self.rng.random() < 0.5:
            return nodes[self._leader_hint]
        pool = leaders if leaders and self.rng.random() < 0.8 else running
        return nodes[self.rng.choice(pool)] if pool else None

    def _send_attempt(self, call: Call) -> None:
        if call.is_over:
            return
        if self.world.now - call.called_s > OPERATION_TIMEOUT_S or self._is_closed:
            self._give_up(call)
            return
        node = self._choose_node()
        if node is None:
            self.world.call_after(0.1, self._send_attempt, call)
            return
        self.send_to(node, call)

    def send_to(self, node: SimNode, call: Call) -> None:
        """Make one attempt of a pending call."""
        call.attempts += 1
        self.world.call_after(REQUEST_TIMEOUT_S, self._on_timeout, call, call.attempts)
        call.send(node, call, call.attempts)

    def _on_result(self, call: Call, attempt: int, node_name: str, kind: str, result: Any) -> None:
        if call.is_over:
            return
        match kind:
            case "done":
                self._leader_hint = node_name
                self._record(call, result)
            case "refused":
                self._leader_hint = result
                call.refused_attempts += 1  # this attempt can never take effect
                if attempt == call.attempts:
                    self.world.call_after(self.rng.uniform(0.02, 0.2), self._send_attempt, call)
            case "unknown" if attempt == call.attempts:
                self._on_timeout(call, attempt)

    def _on_timeout(self, call: Call, attempt: int) -> None:
        # Ignore the timer of an earlier attempt. Also ignore it if every attempt was refused,
        # because the last refusal has already scheduled a retry.
        if call.is_over or attempt != call.attempts or call.refused_attempts == call.attempts:
            return
        if call.is_retry_safe and self.rng.random() < 0.8:
            self._send_attempt(call)
        else:
            self._give_up(call)

    def _give_up(self, call: Call) -> None:
        # Omit an operation whose attempts were all rejected. If it took effect anyway, the history
        # is not linearizable.
        if call.refused_attempts < call.attempts and call.name != "read":
            self._record(call, UNKNOWN)
        else:
            self._finish(call)

    def _record(self, call: Call, result: Any) -> None:
        returned_s = math.inf if result is UNKNOWN else self.world.now
        operation = Operation(
            call.client, call.name, call.argument, call.called_s, result, returned_s
        )
        self.history.setdefault(call.register, []).append(operation)
        self._finish(call)

    def _finish(self, call: Call) -> None:
        call.is_over = True
        self.pending_calls.remove(call)
        self.world.call_after(self.rng.uniform(*PAUSE_S), self._start_operation, call.client)

    # Final checks.

    @property
    def operation_count(self) -> int:
        """The number of operations recorded so far."""
        return sum(map(len, self.history.values()))

    def close(self) -> None:
        """Start no more operations. Pending ones may still complete."""
        self._is_closed = True

    def check_final_state(self, machine: SimStateMachine) -> None:
        """Check that each register's history, including its final state, is linearizable."""
        for call in list(self.pending_calls):
            self._give_up(call)
        for register, operations in sorted(self.history.items()):
            kind, key = register.split(":")
            now = self.world.now
            read = {"pin": _read_pin, "drain": _read_drain, "own": _read_owner}[kind]
            history = [*operations, Operation("end", "read", None, now, read(key, machine), now)]
            try:
                violation = find_register_conflict(register, history)
            except Undecided as undecided:
                raise Violation(f"{register} is not decided: {undecided}") from undecided
            if violation is not None:
                raise Violation(f"{register} is not linearizable: {violation}")


def find_register_conflict(register: str, history: list[Operation]) -> str | None:
    """Return None if the history of a register is linearizable, and otherwise the conflict."""
    if register.startswith("pin:"):
        return find_conflict(history, registers.pin_model, initial=registers.UNPINNED)
    if register.startswith("drain:"):
        return find_conflict(history, registers.drain_model, initial="")
    # The setup gave the shard to this executor, under an epoch that the model does not know yet.
    first_owner = registers.Owned(OWNER_EXECUTORS[0], target=None, epoch=0, is_epoch_known=False)
    return find_conflict(history, registers.owner_model, initial=first_owner)


def setup_commands() -> list[commands.Command]:
    """Create the namespace and its executors, and give all four shards to the first of them."""
    policy = Policy(handoff=HandoffPolicy(warmup=False))
    return [
        commands.Bootstrap(cluster_id="sim", epoch_base=1),
        commands.CreateNamespace(
            namespace=NAMESPACE, kind=NamespaceKind.FIXED, shard_count=4, policy=policy, at_ms=1
        ),
        # Nothing can be placed until the claim window of the new namespace is closed.
        commands.CloseWindow(namespace=NAMESPACE, created_revision=1, at_ms=1),
        *[
            commands.JoinExecutor(
                namespace=NAMESPACE,
                executor=name,
                incarnation=name,
                profile=ExecutorProfile(host=name),
                at_ms=1,
            )
            for name in (*OWNER_EXECUTORS, *DRAINED_EXECUTORS)
        ],
        commands.AssignShards(
            namespace=NAMESPACE,
            placements=tuple(
                Placement(key=key, executor=OWNER_EXECUTORS[0])
                for key in (*PINNED_SHARDS, *MOVED_SHARDS)
            ),
            cause=Cause.PLACED,
            at_ms=1,
        ),
    ]


def _read_pin(key: str, machine: SimStateMachine) -> registers.Pinned:
    shard = machine.product_machine.state.namespaces[NAMESPACE].shards[key]
    return registers.Pinned(shard.pin, shard.pin_note)


def _read_drain(target: str, machine: SimStateMachine) -> str:
    """Return the id of the executor's drain, or "" if it has none."""
    drain = machine.product_machine.state.namespaces[NAMESPACE].drains.get(
        (TargetKind.EXECUTOR, target)
    )
    return "" if drain is None else drain.id


def _read_owner(key: str, machine: SimStateMachine) -> tuple[str, str | None, int]:
    """Return the owner, the target of a handoff in progress, and the epoch."""
    shard = machine.product_machine.state.namespaces[NAMESPACE].shards[key]
    return shard.executor or "", shard.target, shard.epoch

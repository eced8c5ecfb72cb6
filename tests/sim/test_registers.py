"""The models behind the linearizability check accept real results and reject impossible ones.

`tests.sim.registers` models three *registers*: a shard's pin, an executor's drain and a shard's
owner. A model returns the next state, or None if an operation's result is impossible. `Owned` is
(owner, handoff target, epoch, whether that epoch is the current one), and a read of it returns
(owner, target, epoch). The last test covers snapshots of the simulation's state machine.

A result is `Applied` or `Refused`. In `Applied`, `resource` names what was acted on, such as a
drain's id, and `count` is how many records changed. The state of a drain register is the drain's
id, such as "d-1", or "" without a drain. A *release* is the owner's acknowledgement (executor,
epoch) that completes a handoff. `Clients.history` holds the operations by register: "own:2" is the
owner of shard 2.
"""

import random
from types import SimpleNamespace

import pytest

from coordinator.core.commands import Applied, Reason, Refused
from tests.sim import clients, registers
from tests.sim.linearizable import UNKNOWN, Operation
from tests.sim.machine import SimStateMachine, numbered
from tests.sim.registers import UNPINNED, Owned, Pinned
from tests.store.encoding import encode_entry


def operation_with(name, argument=None, result=UNKNOWN):
    return Operation("c", name, argument, 0.0, result, 1.0)


class SingleNode:
    """A single node that applies client requests immediately."""

    name = "n1"

    def __init__(self):
        self.machine = SimStateMachine()
        self.index = 1
        for command in clients._setup_commands():
            self.submit(encode_entry(command), lambda _kind, _result: None)

    def submit(self, payload, callback):
        self.index += 1
        callback("done", self.machine.apply(self.index, payload))

    def look_up(self, read, callback):
        callback("done", read(self.machine))


class StubWorld:
    now = 0.0

    def after(self, *_):
        pass


class StubCluster:
    world = StubWorld()
    checker = SimpleNamespace(lost_from=None)


def test_real_state_machine_matches_the_models():
    node = SingleNode()
    simulated = clients.Clients(StubCluster(), seed=1)
    for number in range(1500):
        # Send one random operation at a time, bypassing the clients' timers and retries.
        simulated.world.now = float(number)
        call = simulated.rng.choice(
            (simulated._build_pin_call, simulated._build_drain_call, simulated._build_own_call)
        )("c0")
        simulated._count += 1
        simulated._calls.append(call)
        call.tries = 1
        call.send(node, call, call.tries)
    assert simulated.operations == 1500
    names = {operation.name for history in simulated.history.values() for operation in history}
    assert names == {"pin", "unpin", "drain", "undrain", "move", "release", "read"}
    release_results = [o.result for o in simulated.history["own:2"] if o.name == "release"]
    # Some releases completed a handoff and some had no effect.
    assert {Applied(count=0), Applied(count=1)} <= set(release_results)
    # `_explain` returns None if a history fits its register's model.
    for register, history in simulated.history.items():
        assert simulated._explain(register.split(":")[0], history) is None


@pytest.mark.parametrize(
    ("model", "state", "operation"),
    [
        # A read returns a pin that does not exist.
        (registers.pinned, UNPINNED, operation_with("read", None, Pinned("e1", "note"))),
        # A read misses a drain.
        (registers.drained, "d-1", operation_with("read", None, "")),
        # A second drain replaces the first.
        (
            registers.drained,
            "d-1",
            operation_with("drain", "d-2", Applied(resource="d-2", created=True)),
        ),
        # An undrain ends a drain that does not exist.
        (registers.drained, "", operation_with("undrain", "d1", Applied(resource="d-1", count=1))),
        # The owner changes without a move.
        (
            registers.owned,
            Owned("e1", target=None, epoch=4, is_epoch_known=True),
            operation_with("read", None, ("e2", None, 5)),
        ),
        # A new owner has the previous owner's epoch.
        (
            registers.owned,
            Owned("e1", target=None, epoch=4, is_epoch_known=False),
            operation_with("read", None, ("e1", None, 4)),
        ),
        # A valid release has no effect.
        (
            registers.owned,
            Owned("e1", target="e2", epoch=4, is_epoch_known=True),
            operation_with("release", ("e1", 4), Applied(count=0)),
        ),
        # A release has an effect without a handoff.
        (
            registers.owned,
            Owned("e1", target=None, epoch=4, is_epoch_known=True),
            operation_with("release", ("e1", 4), Applied(count=1)),
        ),
        # A move conflicts although no handoff is in progress.
        (
            registers.owned,
            Owned("e1", target=None, epoch=4, is_epoch_known=True),
            operation_with("move", "e2", Refused(Reason.CONFLICT, "")),
        ),
        # A move is accepted during a handoff to another target.
        (
            registers.owned,
            Owned("e1", target="e2", epoch=4, is_epoch_known=True),
            operation_with("move", "e3", Applied(resource="2")),
        ),
    ],
)
def test_wrong_result_is_rejected(model, state, operation):
    assert model(state, operation) is None


def test_state_machine_survives_a_snapshot_round_trip():
    node = SingleNode()
    rng = random.Random(1)
    for number in range(20):
        node.index += 1
        node.machine.apply(node.index, numbered(rng.randrange(number + 1)))
    parts = node.machine.parts()
    node.machine.apply(99, numbered(7))  # after the snapshot was taken
    copy = SimStateMachine()
    # `prepare` is a generator that decodes the parts, and returns a function that installs them.
    reading = copy.prepare(iter(list(parts)))
    while True:
        try:
            next(reading)
        except StopIteration as done:
            done.value()  # install the decoded snapshot
            break
    # The copy has every numbered command but the last, and the same product state (`registry`).
    assert copy.commands == node.machine.commands[:-1]
    assert copy.registry.digest() == node.machine.registry.digest()
    node.machine = copy
    assert copy.apply(99, numbered(7)) == 99  # a numbered command returns its log index

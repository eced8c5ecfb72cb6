"""The models behind the linearizability check accept real results and reject impossible ones.

There is a model for each of three *registers*: a shard's pin, an executor's drain and a shard's
owner. It takes a state and an operation, and returns the next state, or None if the operation's
result is impossible. A write results in `Refused` or in `Applied`, whose `resource` names what was
acted on and whose `count` is how many records changed.
"""

from types import SimpleNamespace

import pytest

from coordinator.core.commands import Applied, Reason, Refused
from tests.sim import registers
from tests.sim.checker import ConsensusChecker
from tests.sim.clients import Clients, find_register_conflict, setup_commands
from tests.sim.linearizable import Operation
from tests.sim.machine import SimStateMachine
from tests.sim.registers import UNPINNED, Owned, Pinned
from tests.sim.world import World
from tests.store.encoding import encode_entry


def observed(name, argument=None, *, result):
    return Operation("client", name, argument, called_s=0.0, result=result, returned_s=1.0)


class SingleNode:
    """A single node that applies client requests immediately."""

    name = "n1"

    def __init__(self):
        self.machine = SimStateMachine()
        self.index = 1
        for command in setup_commands():
            self.submit(encode_entry(command), lambda _kind, _result: None)

    def submit(self, payload, callback):
        self.index += 1
        callback("done", self.machine.apply(self.index, payload))

    def read_linearizably(self, read, callback):
        callback("done", read(self.machine))


def test_real_state_machine_matches_the_models():
    node, world = SingleNode(), World("models")
    clients = Clients(SimpleNamespace(world=world, checker=ConsensusChecker()), seed=1)
    # Send one operation per second. The world never runs, so the clients' own timers do not fire.
    for second in range(1500):
        world.now = float(second)
        call = clients.build_random_call("c0")
        clients.pending_calls.append(call)
        clients.send_to(node, call)
    assert clients.operation_count == 1500
    names = set()
    for register, history in clients.history.items():
        assert find_register_conflict(register, history) is None
        names |= {operation.name for operation in history}
    assert names == {"pin", "unpin", "drain", "undrain", "move", "release", "read"}
    # The register "own:2" is the owner of shard 2. Some releases completed a handoff, and some had
    # no effect.
    releases = [operation for operation in clients.history["own:2"] if operation.name == "release"]
    assert {Applied(count=0), Applied(count=1)} <= {release.result for release in releases}


@pytest.mark.parametrize(
    ("model", "state", "operation"),
    [
        # A read returns a pin that does not exist.
        (registers.pin_model, UNPINNED, observed("read", result=Pinned("e1", "note"))),
        # A read misses a drain. The state is the drain's id, or "" without a drain.
        (registers.drain_model, "d-1", observed("read", result="")),
        # A second drain replaces the first.
        (
            registers.drain_model,
            "d-1",
            observed("drain", "d-2", result=Applied(resource="d-2", created=True)),
        ),
        # An undrain ends a drain that does not exist.
        (
            registers.drain_model,
            "",
            observed("undrain", "e1", result=Applied(resource="d-1", count=1)),
        ),
        # The owner changes without a move. A read returns (owner, handoff target, epoch).
        (
            registers.owner_model,
            Owned("e1", target=None, epoch=4, is_epoch_known=True),
            observed("read", result=("e2", None, 5)),
        ),
        # A new owner has the previous owner's epoch. After a handoff, the model keeps the old epoch
        # with `is_epoch_known=False` until a read shows the new one.
        (
            registers.owner_model,
            Owned("e1", target=None, epoch=4, is_epoch_known=False),
            observed("read", result=("e1", None, 4)),
        ),
        # A valid release has no effect. A release is the owner's acknowledgement (executor, epoch),
        # which completes a handoff.
        (
            registers.owner_model,
            Owned("e1", target="e2", epoch=4, is_epoch_known=True),
            observed("release", ("e1", 4), result=Applied(count=0)),
        ),
        # A release has an effect without a handoff.
        (
            registers.owner_model,
            Owned("e1", target=None, epoch=4, is_epoch_known=True),
            observed("release", ("e1", 4), result=Applied(count=1)),
        ),
        # A move conflicts although no handoff is in progress.
        (
            registers.owner_model,
            Owned("e1", target=None, epoch=4, is_epoch_known=True),
            observed("move", "e2", result=Refused(Reason.CONFLICT, "")),
        ),
        # A move is accepted during a handoff to another target.
        (
            registers.owner_model,
            Owned("e1", target="e2", epoch=4, is_epoch_known=True),
            observed("move", "e3", result=Applied(resource="2")),
        ),
    ],
)
def test_wrong_result_is_rejected(model, state, operation):
    assert model(state, operation) is None

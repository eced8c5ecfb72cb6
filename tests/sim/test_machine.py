"""A snapshot of the consensus simulation's state machine holds both of its parts.

Those are the list of *numbered commands*, which only record their number, and the product's state.
"""

from coordinator.core.planner import run_to_completion
from tests.sim.clients import setup_commands
from tests.sim.machine import SimStateMachine, encode_numbered_command
from tests.store.encoding import encode_entry


def test_state_machine_survives_a_snapshot_round_trip():
    machine = SimStateMachine()
    payloads = [*map(encode_entry, setup_commands()), *map(encode_numbered_command, range(20))]
    for index, payload in enumerate(payloads, start=2):
        machine.apply(index, payload)
    snapshot_parts = machine.parts()
    machine.apply(99, encode_numbered_command(7))  # too late for the snapshot

    # `prepare` is a generator that decodes the snapshot and returns a function to install it.
    copy = SimStateMachine()
    install = run_to_completion(copy.prepare(snapshot_parts))
    install()
    assert copy.applied_numbers == list(range(20))
    assert copy.product_machine.digest() == machine.product_machine.digest()
    assert copy.apply(99, encode_numbered_command(7)) == 99  # it returns the log index

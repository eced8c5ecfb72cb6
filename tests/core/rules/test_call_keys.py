"""The renewal of the keys with which routers call executors."""

import pytest

from coordinator.core.commands import RenewCallKey
from coordinator.core.rules.call_keys import RENEW_EVERY_MS
from tests.core.builders import NS, apply_ok, namespace_of, state_without_executors


@pytest.mark.parametrize(
    ("periods", "keys"),
    [
        ([0], ("k0",)),
        ([0, 0.99], ("k0",)),  # a second proposal must not end the key that routers still have
        ([0, 1], ("k1", "k0")),
        ([0, 1, 2], ("k2", "k1")),
        ([0, 100], ("k1", "k0")),  # after an outage
        ([5, 0], ("k1", "k0")),  # the leader's clock was set back
    ],
)
def test_a_key_lasts_for_two_renewals(periods, keys):
    state = state_without_executors()
    for number, period in enumerate(periods):
        command = RenewCallKey(namespace=NS, key=f"k{number}", at_ms=int(period * RENEW_EVERY_MS))
        apply_ok(state, command)
        assert command.key not in repr(command)
    assert namespace_of(state).info.call_keys.keys == keys

"""`PinExpiry` removes expired pins while the cluster can write only storage format 1.

That format cannot name pins in `ExpireActions`, so each expired pin gets its own `UnpinShard`. That
command is unconditional, so it must not follow an entry that renews the pin. In both tests, eight
pins and a cordon expire at the same time.

`ExpireActions` is the command that ends expired operator actions, and `plan_action_expiry` is the
leader's function that returns it while any remain. `state_with` builds a state with executors e1
and e2 and shards "0" to "7". `state.image()` copies a state into a comparable value, from which
`from_image` reloads it as from a snapshot. A pin without `until_ms` never expires.
"""

import asyncio
from dataclasses import replace

import pytest

from coordinator.core.controller.deadlines import plan_action_expiry
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import FORMATS
from coordinator.store.pin_expiry import PinExpiry
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with
from tests.core.command_builders import AT_MS

EXPIRES_MS = AT_MS + 1_000


class FakeLog:
    """Applies each proposal one loop iteration later, to `state` and to a reloaded copy."""

    def __init__(self):
        self.state = state_with(executors=2, shards=8)
        # Pin shard 0 last, so that the order of pinning differs from the order of a reloaded state.
        for key in namespace_of(self.state).shards.keys() - {"0"}:
            apply_ok(self.state, replace(cmd.pin(key, "e1"), until_ms=EXPIRES_MS))
        apply_ok(self.state, replace(cmd.pin("0", "e1"), until_ms=EXPIRES_MS))
        apply_ok(self.state, replace(cmd.cordon("e2"), until_ms=EXPIRES_MS))
        self.reloaded = ClusterState.from_image(self.state.image())
        self.expiry = PinExpiry(self.propose, lambda: self.state)

    async def propose(self, command):
        FORMATS.encode(command, readable=1)  # raises if the command needs a newer format
        self.expiry.before_proposal(command)
        await asyncio.sleep(0)
        self.reloaded.apply(command)
        return self.state.apply(command)

    async def expire(self):
        while commands := plan_action_expiry(namespace_of(self.state), EXPIRES_MS):
            await self.expiry.run(*commands)


async def test_pins_and_other_actions_expire_alike_on_a_reloaded_replica():
    log = FakeLog()
    await log.expire()
    assert not [*namespace_of(log.state).pinned]
    assert not [*namespace_of(log.state).cordons]
    assert log.state.image() == log.reloaded.image()


@pytest.mark.parametrize("renewal_delay", range(-2, 5))
async def test_a_pin_that_is_renewed_during_the_expiry_is_not_removed(renewal_delay):
    log = FakeLog()

    async def after(iterations, work):
        for _ in range(iterations):
            await asyncio.sleep(0)
        await work

    # Renew the pin of shard 3 this many loop iterations after the expiry starts, or before it if
    # the delay is negative.
    await asyncio.gather(
        after(renewal_delay, log.propose(cmd.pin("3", "e1"))), after(-renewal_delay, log.expire())
    )
    assert [*namespace_of(log.state).pinned] == ["3"]

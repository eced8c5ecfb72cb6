"""`PinExpiry` removes expired pins while the cluster can write only storage format 1.

`ExpireActions` is the command that ends expired operator actions. Format 1 cannot name pins in it,
so `PinExpiry` proposes an `UnpinShard` for each expired pin. That command is unconditional, so it
must not follow an entry that renews the pin. A pin without `until_ms` never expires.
"""

import asyncio
from dataclasses import replace

import pytest

from coordinator.core.controller.moves.deadlines import plan_action_expiry
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import FORMATS
from coordinator.store.pin_expiry import PinExpiry
from tests.core import command_builders as cmd
from tests.core.builders import apply_ok, namespace_of, state_with
from tests.core.command_builders import AT_MS

EXPIRES_MS = AT_MS + 1_000


class FakeLog:
    """Applies each proposal one loop iteration later, to `state` and to a copy from a snapshot.

    The state has eight pins and a cordon, all of which expire at `EXPIRES_MS`.
    """

    def __init__(self):
        self.state = state_with(executors=2, shards=8)
        # Pin in reverse, so that the index of pins has another order than in the reloaded state.
        for key in reversed(list(namespace_of(self.state).shards)):
            apply_ok(self.state, replace(cmd.pin(key, "e1"), until_ms=EXPIRES_MS))
        apply_ok(self.state, replace(cmd.cordon("e2"), until_ms=EXPIRES_MS))
        self.reloaded = ClusterState.from_image(self.state.image())
        self.expiry = PinExpiry(self.propose, lambda: self.state)

    async def propose(self, command):
        FORMATS.encode(command, readable=1)  # raises if the command needs a newer format
        self.expiry.before_proposal(command)  # lets the expiry notice a renewed pin
        await asyncio.sleep(0)
        self.reloaded.apply(command)
        return self.state.apply(command)

    async def expire(self):
        """Run the leader's planned `ExpireActions` until none is due."""
        while commands := plan_action_expiry(namespace_of(self.state), EXPIRES_MS):
            await self.expiry.run(*commands)


async def test_pins_and_other_actions_expire_alike_on_a_reloaded_replica():
    log = FakeLog()
    await log.expire()
    assert not namespace_of(log.state).pinned
    assert not namespace_of(log.state).cordons
    assert log.state.image() == log.reloaded.image()


@pytest.mark.parametrize("renewal_delay", range(-2, 5))
async def test_a_pin_that_is_renewed_during_the_expiry_is_not_removed(renewal_delay):
    log = FakeLog()

    async def run_after(iterations, work):
        for _ in range(iterations):
            await asyncio.sleep(0)
        await work

    # Renew the pin of shard 3 this many loop iterations after the expiry starts, or before it if
    # the delay is negative.
    await asyncio.gather(
        run_after(renewal_delay, log.propose(cmd.pin("3", "e1"))),
        run_after(-renewal_delay, log.expire()),
    )
    assert [*namespace_of(log.state).pinned] == ["3"]

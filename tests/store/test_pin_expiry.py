"""Pins expire through commands of format 1, and a renewed pin is never removed."""

import asyncio
from dataclasses import replace

import pytest

from coordinator.core.controller.deadlines import plan_action_expiry
from coordinator.core.state_machine import ClusterState
from coordinator.store.codec import FORMATS
from coordinator.store.pin_expiry import PinExpiry
from tests.core.builders import AT_MS, applied, cordon, fleet, namespace_of, pin

EXPIRES_MS = AT_MS + 1_000


class Log:
    """Commits each proposal in the next loop iteration, also on a replica from a snapshot."""

    def __init__(self):
        self.state = fleet(2, 8)
        for key in namespace_of(self.state).shards.keys() - {"0"}:
            applied(self.state, replace(pin(key, "e1"), until_ms=EXPIRES_MS))
        applied(self.state, replace(pin("0", "e1"), until_ms=EXPIRES_MS))
        applied(self.state, replace(cordon("e2"), until_ms=EXPIRES_MS))
        self.reloaded = ClusterState.from_image(self.state.image())
        self.expiry = PinExpiry(self.propose, lambda: self.state)

    async def propose(self, command):
        FORMATS.encode(command, 1)
        self.expiry.before_proposal(command)
        await asyncio.sleep(0)
        self.reloaded.apply(command)
        return self.state.apply(command)

    async def expire(self):
        while commands := plan_action_expiry(namespace_of(self.state), EXPIRES_MS):
            await self.expiry.run(*commands)


async def test_pins_and_other_actions_expire_alike_on_a_reloaded_replica():
    log = Log()
    await log.expire()
    assert not [*namespace_of(log.state).pinned, *namespace_of(log.state).cordons]
    assert log.state.image() == log.reloaded.image()


@pytest.mark.parametrize("head_start", range(-2, 5))
async def test_a_pin_that_is_renewed_meanwhile_stays(head_start):
    log = Log()

    async def after(iterations, work):
        for _ in range(iterations):
            await asyncio.sleep(0)
        await work

    await asyncio.gather(
        after(head_start, log.propose(pin("3", "e1"))), after(-head_start, log.expire())
    )
    assert [*namespace_of(log.state).pinned] == ["3"]

"""Expires pins identically on all nodes while format 3 is not in use.

Older formats cannot name the pins in `ExpireActions`, so each expired pin gets an `UnpinShard`.
That command is unconditional: it must not follow an entry that has renewed the pin.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from coordinator.core.commands import (
    Applied,
    Command,
    Entry,
    ExpireActions,
    ImportShards,
    Outcome,
    PinShard,
    RestoreRecords,
    ResumeBalancer,
    UndoAction,
    UnpinShard,
)
from coordinator.core.rules.expiry import EXPIRED, expired_pins
from coordinator.core.state_machine import ClusterState

NAMED_PINS_FORMAT: Final = 3
_BARRIER: Final = ResumeBalancer(namespace="")
"""Changes nothing, because no namespace has this name."""


class PinExpiry:
    """Translates `ExpireActions` into commands of format 1."""

    def __init__(
        self, propose: Callable[[Entry], Awaitable[Outcome]], state: Callable[[], ClusterState]
    ) -> None:
        self._propose = propose
        self._state = state
        self._pin_proposals = 0

    def before_proposal(self, command: Command) -> None:
        """Count the proposals that can set a pin."""
        self._pin_proposals += isinstance(
            command, PinShard | ImportShards | RestoreRecords | UndoAction
        )

    async def run(self, command: ExpireActions) -> Outcome:
        """Remove expired pins or, if there are none, the other expired actions.

        Does nothing if a pin is proposed meanwhile. The leader's next step repeats what remains.
        """
        seen = self._pin_proposals

        async def propose_if_current(part: Command) -> int:
            outcome = await self._propose(part) if self._pin_proposals == seen else None
            return isinstance(outcome, Applied)

        await self._propose(_BARRIER)  # the state now includes every earlier proposal
        name, at_ms = command.namespace, command.at_ms
        namespace = self._state().namespaces.get(name)
        if namespace is None:
            return Applied()
        parts: list[Command] = [
            UnpinShard(namespace=name, key=key, reason=EXPIRED, at_ms=at_ms)
            for key in expired_pins(namespace, command.pins or (), at_ms)
        ]
        if not any(True for _ in expired_pins(namespace, namespace.expiring, at_ms)):
            parts.append(replace(command, pins=None))
        return Applied(count=sum(await asyncio.gather(*map(propose_if_current, parts))))

"""Operator actions sent through the client library during faults, and their reversal.

An action need not be valid in the current state: a rejection is an acceptable result.
"""

import contextlib
import random
from collections.abc import Sequence
from math import ceil
from pathlib import Path
from typing import Final

from shard_coordinator import Operator, errors
from shard_coordinator.transfer.records import ShardRecord
from tests.sim.faults import Event
from tests.sim.system.config import SimConfig
from tests.sim.system.loop import Machine
from tests.sim.system.programs import NAMESPACE, Action

# Each weight sets both how likely a seed is to use the action, and how often it then does.
ACTIONS: Final = {
    "drain": 3,
    "undrain": 2,
    "brief_drain": 3,
    "cordon": 1,
    "uncordon": 1,
    "drain_host": 1,
    "undrain_host": 1,
    "move": 6,
    "move_many": 3,
    "pin": 2,
    "brief_pin": 2,
    "unpin": 1,
    "park": 2,
    "unpark": 2,
    "retire": 4,
    "evict": 1,
    "lease": 1,
    "proceed": 1,
    "import": 3,
    "backup": 0.5,
    "restore": 2,
}
REASON: Final = "sim"


class OperatorActions:
    """Turns script lines into actions, and remembers what must be reverted."""

    def __init__(
        self, keys: Sequence[str], config: SimConfig, machine: Machine, folder: Path
    ) -> None:
        self.may_lengthen_lease = True
        """False if the script can lose state. If the entry that lengthened the lease were lost, the
        recovery would wait only for the shorter lease. That is a documented limit."""
        self._keys = keys
        self._config = config
        self._machine = machine
        self._backup = folder / "backup"
        self._pinned_or_parked: dict[str, None] = {}
        self._has_restored = False

    def action_for(self, event: Event) -> Action:
        """Return the action for a script line.

        The line's two names are the executor to act on and the target of a move or pin. Its
        `share`, a number from 0 to 1, selects the shard.
        """
        name, target = event.names or ("", "")
        key, span_s = self._keys[int(event.share * len(self._keys))], event.span_s
        if event.kind in ("pin", "brief_pin", "park"):
            self._pinned_or_parked[key] = None
        actions: dict[str, Action] = {
            "drain": lambda o: o.drain_executor(NAMESPACE, name, reason=REASON, force=True),
            "undrain": lambda o: o.undrain_executor(NAMESPACE, name),
            "brief_drain": lambda o: o.drain_executor(
                NAMESPACE, name, reason=REASON, force=True, expires_in_s=max(1.0, span_s)
            ),
            "cordon": lambda o: o.cordon_executor(NAMESPACE, name),
            "uncordon": lambda o: o.uncordon_executor(NAMESPACE, name),
            "drain_host": lambda o: o.drain_host(NAMESPACE, name, reason=REASON, force=True),
            "undrain_host": lambda o: o.undrain_host(NAMESPACE, name),
            "move": lambda o: o.move_shard(NAMESPACE, key, target, reason=REASON),
            "move_many": lambda o: self._move_many(o, event),
            "pin": lambda o: o.pin_shard(NAMESPACE, key, target, reason=REASON),
            "brief_pin": lambda o: o.pin_shard(
                NAMESPACE, key, target, reason=REASON, expires_in_s=max(1.0, span_s)
            ),
            "unpin": lambda o: o.unpin_shard(NAMESPACE, key),
            "park": lambda o: o.drain_shard(NAMESPACE, key, reason=REASON),
            "unpark": lambda o: o.undrain_shard(NAMESPACE, key),
            "retire": lambda o: o.retire_shard(NAMESPACE, key),
            "evict": lambda o: o.evict_executor(NAMESPACE, name, reason=REASON),
            "lease": lambda o: self._change_lease(o, event),
            "proceed": lambda o: o.proceed_mass_failure(NAMESPACE, reason=REASON),
            "import": lambda o: self._import(o, event),
            "backup": lambda o: o.save_backup(self._backup, force=True),
            "restore": self._restore,
        }
        return actions[event.kind]

    async def _change_lease(self, operator: Operator, event: Event) -> None:
        is_longer = self.may_lengthen_lease and event.share > 0.6
        lease_s = self._config.lease_s * (1.5 if is_longer else 0.5)
        fields = {"lease_ttl_s": lease_s, "heartbeat_interval_s": lease_s / 5}
        await operator.change_policy(NAMESPACE, fields)

    async def _move_many(self, operator: Operator, event: Event) -> None:
        """Move a third of the shards, and at most six, to one executor."""
        keys = random.Random(event.share).sample(self._keys, min(6, ceil(len(self._keys) / 3)))
        for key in keys:
            with contextlib.suppress(errors.Refused):
                await operator.move_shard(NAMESPACE, key, event.names[1], reason=REASON)

    async def _import(self, operator: Operator, event: Event) -> None:
        """Import some shards in random order, with preferred owners. Most get pins that expire."""
        rng = random.Random(event.share)
        keys = rng.sample(self._keys, rng.randint(1, len(self._keys)))
        self._pinned_or_parked |= dict.fromkeys(keys)
        until_ms = self._machine.wall_ms() + int(1000 * (1.0 + event.span_s))
        records = []
        for key in keys:
            owner = rng.choice(event.names)
            pin = {"pin": owner, "pin_until_ms": until_ms} if rng.random() < 0.7 else {}
            records.append(ShardRecord(key, owner, temporary=self._config.is_open or None, **pin))
        await operator.import_shards(NAMESPACE, records, join_timeout_s=self._config.lease_s)

    async def _restore(self, operator: Operator) -> None:
        if self._backup.exists():
            self._has_restored = True
            await operator.restore_backup(self._backup)

    async def _finish_restore(self, operator: Operator) -> None:
        """Repeat the restore, as the manual asks after an interruption."""
        if self._has_restored:
            await self._restore(operator)

    def revert_steps(self, executors: Sequence[str]) -> list[list[Action]]:
        """Return the steps that revert every action. The actions of one step run concurrently."""

        def actions_for(verbs: Sequence[str], names: Sequence[str]) -> list[Action]:
            return [
                lambda o, verb=verb, name=name: getattr(o, verb)(NAMESPACE, name)
                for name in names
                for verb in verbs
            ]

        verbs = ("undrain_executor", "uncordon_executor", "undrain_host", "uncordon_host")
        return [
            [self._finish_restore],
            actions_for(verbs, executors)
            + actions_for(("unpin_shard", "undrain_shard"), list(self._pinned_or_parked)),
            [lambda o: o.change_policy(NAMESPACE, self._config.policy)],
        ]

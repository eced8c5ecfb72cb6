"""The operator actions that the system simulation mixes with its faults, and later reverts.

An *action* is an async function of an `Operator`, the client. It need not be valid in the current
state: a rejection is an acceptable result.

A seed's *script* lists its faults and actions, one `Event` per line. Among the actions, the "brief"
ones expire after the line's `span_s`, "proceed" ends the failover hold of a mass failure, and
"import" creates shards with preferred owners and pins. "backup" saves the namespaces to a file, and
"restore" loads that file into the running cluster.
"""

import contextlib
import random
from collections.abc import Sequence
from functools import partial
from math import ceil
from operator import methodcaller
from pathlib import Path
from typing import Final

from shard_coordinator import Operator, errors
from shard_coordinator.admin.transfer.backup_file import read_backup
from shard_coordinator.admin.transfer.records import ShardRecord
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


def _call(method: str, *args: object, **options: object) -> Action:
    """Return the action that calls this method of `Operator` on the simulated namespace."""
    return methodcaller(method, NAMESPACE, *args, **options)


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
        """A set of keys. A dictionary keeps their order, and so the run deterministic."""
        self._has_restored = False
        self._restored_parks: set[str] = set()

    def action_for(self, event: Event) -> Action:
        """Return the action for a script line.

        The line's two names are the executor to act on and the target of a move or pin. Its
        `fraction`, a number from 0 to 1, selects the shard.
        """
        executor, target = event.names
        key = self._keys[int(event.fraction * len(self._keys))]
        if event.kind in ("pin", "brief_pin", "park"):
            self._pinned_or_parked[key] = None
        forced = {"reason": REASON, "force": True}
        expiring = {"expires_in_s": max(1.0, event.span_s)}
        # An executor's host has the same name as the executor.
        actions: dict[str, Action] = {
            "drain": _call("drain_executor", executor, **forced),
            "undrain": _call("undrain_executor", executor),
            "brief_drain": _call("drain_executor", executor, **forced, **expiring),
            "cordon": _call("cordon_executor", executor),
            "uncordon": _call("uncordon_executor", executor),
            "drain_host": _call("drain_host", executor, **forced),
            "undrain_host": _call("undrain_host", executor),
            "move": _call("move_shard", key, target, reason=REASON),
            "move_many": partial(self._move_many, event=event),
            "pin": _call("pin_shard", key, target, reason=REASON),
            "brief_pin": _call("pin_shard", key, target, reason=REASON, **expiring),
            "unpin": _call("unpin_shard", key),
            "park": _call("drain_shard", key, reason=REASON),
            "unpark": _call("undrain_shard", key),
            "retire": _call("retire_shard", key),
            "evict": _call("evict_executor", executor, reason=REASON),
            "lease": partial(self._change_lease, event=event),
            "proceed": _call("proceed_mass_failure", reason=REASON),
            "import": partial(self._import, event=event),
            "backup": lambda operator: operator.save_backup(self._backup, force=True),
            "restore": self._restore,
        }
        return actions[event.kind]

    async def _change_lease(self, operator: Operator, event: Event) -> None:
        """Set the lease to half of the initial one or sometimes, if allowed, to 1.5 times it."""
        is_longer = self.may_lengthen_lease and event.fraction > 0.6
        lease_s = self._config.lease_s * (1.5 if is_longer else 0.5)
        fields = {"lease_ttl_s": lease_s, "heartbeat_interval_s": lease_s / 5}
        await operator.change_policy(NAMESPACE, fields)

    async def _move_many(self, operator: Operator, event: Event) -> None:
        """Move a third of the shards, and at most six, to one executor."""
        _, target = event.names
        keys = random.Random(event.fraction).sample(self._keys, min(6, ceil(len(self._keys) / 3)))
        for key in keys:
            with contextlib.suppress(errors.Refused):
                await operator.move_shard(NAMESPACE, key, target, reason=REASON)

    async def _import(self, operator: Operator, event: Event) -> None:
        """Import some shards in random order, with preferred owners. Most get pins that expire."""
        rng = random.Random(event.fraction)
        keys = rng.sample(self._keys, rng.randint(1, len(self._keys)))
        self._pinned_or_parked |= dict.fromkeys(keys)
        until_ms = self._machine.wall_ms() + int(1000 * (1.0 + event.span_s))
        # In an open namespace, imported shards must be `temporary`, so that they can end when idle.
        # None leaves that flag as it is.
        temporary = True if self._config.is_open else None
        records = []
        for key in keys:
            owner = rng.choice(event.names)
            pin = {"pin": owner, "pin_until_ms": until_ms} if rng.random() < 0.7 else {}
            records.append(ShardRecord(key, executor=owner, temporary=temporary, **pin))
        await operator.import_shards(NAMESPACE, records, join_timeout_s=self._config.lease_s)

    async def _restore(self, operator: Operator) -> None:
        if self._backup.exists():
            self._has_restored = True
            backup, _ = read_backup(self._backup)
            shards = (shard for records in backup.records() for shard in records.shards)
            self._restored_parks.update(shard.key for shard in shards if shard.parked is not None)
            await operator.restore_backup(self._backup)

    async def _finish_restore(self, operator: Operator) -> None:
        """Repeat the restore, as the manual asks after an interruption."""
        if self._has_restored:
            await self._restore(operator)

    async def _unpark_restored(self, operator: Operator) -> None:
        """A restore turns automatic parks into operator parks, which the leader never retries."""
        for key in sorted(self._restored_parks.difference(self._pinned_or_parked)):
            with contextlib.suppress(errors.Refused):
                await operator.undrain_shard(NAMESPACE, key)

    def revert_steps(self, executors: Sequence[str]) -> list[list[Action]]:
        """Return the steps that revert every action. The actions of one step run concurrently."""
        removals = []
        for name in executors:
            removals += [_call("undrain_executor", name), _call("uncordon_executor", name)]
            removals += [_call("undrain_host", name), _call("uncordon_host", name)]
        for key in self._pinned_or_parked:
            removals += [_call("unpin_shard", key), _call("undrain_shard", key)]
        return [
            [self._finish_restore],
            [*removals, self._unpark_restored],
            [_call("change_policy", self._config.policy)],
        ]

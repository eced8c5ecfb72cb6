"""Tells the coordinator whether an executor can use the stores that its shards have opened.

A store that most shards share is the executor's own. Its failure is reported as a web worker's is,
so that the shards move to executors that can reach it. Any other store may be one tenant's
database, which says nothing about the executor. Its failure is only a warning, and its
unsaved changes count only once they are old.
"""

import math
from collections.abc import Callable
from typing import Any, Final, Protocol

from shard_coordinator.ownership.participants import Participant
from shard_coordinator.ownership.shard import Shard, participants_of
from shard_coordinator.wire.traffic import Traffic

_WARN_AFTER_S: Final = 10.0  # a database's restart or switchover usually takes less


class Store(Protocol):
    """What the reports need of a store."""

    def watch(self) -> None:
        """Keep testing the store until `unwatch`, even while no shard has it open."""

    def unwatch(self) -> None:
        """Undo one `watch`."""

    def mark_reported(self) -> None:
        """Record that heartbeats have the age of the oldest unsaved change."""

    def report(self) -> Traffic:
        """Return the store's health and the figures of its keys."""


def store_reports(shard: Shard) -> StoreReports | None:
    """Return where the shard's stores report their health. None without an executor."""
    if (participants := participants_of(shard)) is None:
        return None
    return participants.get_or_add(StoreReports(participants.on_state_open))


class StoreReports(Participant):
    """The stores of one executor."""

    def __init__(self, on_open: Callable[[], object]) -> None:
        self._explanations: Final[dict[object, list[Callable[[Any], str]]]] = {}  # by shard
        self._on_open: Final = on_open
        self._open: Final[set[tuple[Store, str]]] = set()
        self._shards: Final[dict[Store, set[str]]] = {}  # of the stores that have a probe
        self._shared: list[Store] = []
        self._has_had_several_shards = False

    def add(self, store: Store, shard: str, *, has_probe: bool) -> None:
        """Record that a shard has opened the store."""
        self._open.add((store, shard))
        self._on_open()
        # Without a probe, an outage looks the same as a `load` that raises for unknown keys.
        if has_probe:
            self._shards.setdefault(store, set()).add(shard)

    def remove(self, store: Store, shard: str) -> None:
        """Record that a shard has closed the store."""
        self._open.discard((store, shard))
        shards = self._shards.get(store, set())
        shards.discard(shard)
        if not shards:
            self._shards.pop(store, None)

    def add_explanation(self, shard: object, explain: Callable[[Any], str]) -> None:
        """Register an open store of any kind. `explain` describes a failing save, or returns ""."""
        self._explanations.setdefault(shard, []).append(explain)

    def remove_explanation(self, shard: object, explain: Callable[[Any], str]) -> None:
        """Undo `add_explanation`."""
        self._explanations[shard].remove(explain)
        if not self._explanations[shard]:
            del self._explanations[shard]

    def explain_unsaved(self, shard: object) -> str:
        """Name a key of the shard that cannot be saved, and the error. Empty if there is none."""
        texts = (explain(shard) for explain in self._explanations.get(shard, ()))
        return next(filter(None, texts), "")

    def traffic(self) -> Traffic | None:
        """Return the report on the shared stores and on old unsaved changes, if there are any."""
        self._find_shared()
        old_s = 0.0
        for store in self._shards:
            store.mark_reported()
            if (unsaved_s := store.report().unsaved_s) >= _WARN_AFTER_S:
                old_s = max(old_s, unsaved_s)
        reports = [store.report() for store in self._shared]
        if not reports:
            return Traffic(unsaved_s=old_s) if old_s else None
        worst = max(reports, key=_severity)
        return Traffic(
            keys=sum(report.keys for report in reports),
            unsaved_s=max(old_s, *(report.unsaved_s for report in reports)),
            store_worked_s=worst.store_worked_s,
            store_failing_s=worst.store_failing_s,
            store_error=worst.store_error,
        )

    def unsaved_s(self) -> float:
        """Return the age of the oldest unsaved change in any open store, shared or not."""
        return max((store.report().unsaved_s for store in self.open_stores()), default=0.0)

    def open_stores(self) -> set[Store]:
        """Return the stores that any shard has open."""
        return {store for store, _ in self._open}

    def warning(self) -> str:
        """Describe the first failing store that `traffic` leaves out. Empty if there is none."""
        for store, shards in self._shards.items():
            report = store.report()
            if store not in self._shared and (report.store_failing_s or 0.0) >= _WARN_AFTER_S:
                return f"shard {min(shards)!r} cannot use its store: {report.store_error}"
        return ""

    def close(self) -> None:
        """Stop watching the shared stores."""
        self._set_shared([])

    def _find_shared(self) -> None:
        shard_count = len(set().union(*self._shards.values()))
        if shard_count > 1:
            self._has_had_several_shards = True
            shared = [store for store in self._shards if len(self._shards[store]) > shard_count / 2]
        elif self._has_had_several_shards:
            return  # its shards may have left because of a store, whose repair it must report
        else:
            # The store of a single shard may be that tenant's own, so it counts only if it works.
            shared = [store for store in self._shards if store.report().store_failing_s is None]
        self._set_shared(shared)

    def _set_shared(self, stores: list[Store]) -> None:
        for store in stores:
            store.watch()
        for store in self._shared:
            store.unwatch()
        self._shared = stores


def _severity(report: Traffic) -> tuple[float, float]:
    """Order reports by how long the store has failed, and then by how long ago it worked."""
    failing_s = -math.inf if report.store_failing_s is None else report.store_failing_s
    worked_s = math.inf if report.store_worked_s is None else report.store_worked_s
    return failing_s, worked_s
